"""The lab: runs corosync and pmxcfs clusters on one host, and injects real faults into them."""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_ALIASES = {
    "configuring": "cluster.configuring",
    "control": "node.control",
    "corosync_conf": "node.corosync_conf",
    "images": "providers.machines.images",
    "images.building": "providers.machines.images.building",
    "images.own_package": "providers.machines.images.own_package",
    "images.store": "providers.machines.images.store",
    "links": "network.links",
    "machines": "providers.machines.provider",
    "node.keeper": "providers.machines.keeper",
    "processes": "host.processes",
    "providers.machine_parts": "providers.machines.parts",
    "record": "host.record",
    "status": "cluster.status",
    "switch": "network.switch",
}
"""Maps the names that modules had in release 0.2.0 to their present names."""


class _AliasImporter:
    """Imports a module by its name in release 0.2.0."""

    def find_spec(self, name: str, *_: object, **_options: object) -> ModuleSpec | None:
        package, _dot, module = name.partition(".")
        is_alias = package == __name__ and module in _ALIASES
        return ModuleSpec(name, self) if is_alias else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, alias: ModuleType) -> None:
        module = _ALIASES[alias.__name__.partition(".")[2]]
        sys.modules[alias.__name__] = import_module(f"{__name__}.{module}")


sys.meta_path.insert(0, _AliasImporter())
