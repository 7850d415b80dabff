"""The registry of providers, which create a lab's nodes: namespaces, docker and vagrant."""

from collections.abc import Mapping

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.provider import ProgressCallback
from pmxcfs_lab.providers.docker import DockerLab
from pmxcfs_lab.providers.namespaces import NamespacesLab
from pmxcfs_lab.providers.vagrant import VagrantLab
from pmxcfs_lab.record import Layout, read_record

PROVIDERS: Mapping[str, type[Lab]] = {
    kind.provider: kind for kind in (NamespacesLab, DockerLab, VagrantLab)
}
DEFAULT = NamespacesLab.provider


def open_lab(name: str, say: ProgressCallback, provider: str | None = None) -> Lab:
    """Return a `Lab` object for this name, whether the lab exists or not.

    `say` receives progress messages. `provider` defaults to the one that created the lab, or to
    DEFAULT for a new lab.
    """
    layout = Layout(name)
    record = read_record(layout.record)
    if record is not None and provider not in (None, record.provider):
        raise LabError(
            f'Lab "{name}" was created with the provider {record.provider}, not {provider}.',
            f"Choose another lab with LAB=name, or set PROVIDER={record.provider}.",
        )
    provider = provider or (record.provider if record is not None else DEFAULT)
    if provider not in PROVIDERS:
        raise LabError(f'There is no provider "{provider}".', f"Known: {', '.join(PROVIDERS)}.")
    return PROVIDERS[provider](layout, say)
