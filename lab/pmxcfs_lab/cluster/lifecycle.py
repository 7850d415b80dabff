"""Creates, repairs, resizes and removes a lab."""

import shutil
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from socket import SocketType
from typing import Self

from pmxcfs_lab.cluster import configuring, daemons, observing, own_services
from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import SETTLED_WITHIN_S
from pmxcfs_lab.host import ports
from pmxcfs_lab.host.record import (
    LabRecord,
    Layout,
    claim,
    lab_lock,
    read_record,
    require_record,
)
from pmxcfs_lab.plan import (
    WITNESS,
    Nodes,
    Options,
    Plan,
    make_plan,
    references,
)
from pmxcfs_lab.provider import (
    Capability,
    ProgressCallback,
    Provider,
    on_all,
)


class ManagedCluster(Cluster):
    """A cluster that need not exist yet: `up` creates it, and `down` removes it."""

    def __init__(
        self, layout: Layout, candidates: Sequence[Provider], say: ProgressCallback = lambda _: None
    ) -> None:
        super().__init__(layout, candidates, say)
        self._ownership: SocketType | None = None
        self.is_disowned = False
        self._existed_at_entry: list[bool] = []

    def __enter__(self) -> Self:
        self._existed_at_entry.append(self.existing_plan() is not None)
        return self

    def __exit__(self, *raised: object) -> None:
        if not self._existed_at_entry.pop():
            for error in raised:
                if isinstance(error, LabError):
                    error.drop_commands()
            self.down()

    def require_support(self, plan: Plan) -> None:
        """Raise LabError if the provider cannot run the cluster that `plan` describes."""
        provider = self.provider_for(plan.options)
        if len(plan.nodes) > provider.nodes_max:
            raise LabError(
                f"The provider {provider.name} supports at most {provider.nodes_max} nodes."
            )
        for what, is_used, capability in (
            (
                "name or number its nodes",
                plan.names != make_plan(plan.lab, len(plan.nodes)).names,
                Capability.NAMES,
            ),
            ("simulate disks", plan.options.disk, Capability.DISKS),
            ("forward ports", any(node.ports for node in plan.nodes), Capability.PORTS),
        ):
            if is_used and capability not in provider.capabilities:
                raise LabError(f"The provider {provider.name} cannot {what}.")

    def check(self, plan: Plan) -> None:
        """Raise LabError if this host or provider cannot run the cluster that `plan` describes."""
        self.require_support(plan)
        provider = self.provider_for(plan.options)
        lacking = [
            f"A lab needs {what}: {advice}." for what, advice in provider.missing(plan.options)
        ]
        if lacking:
            raise LabError("\n".join(lacking))

    def find_image(self, text: str | None) -> str | None:
        """Return the root directory of the named image, from which nodes can boot.

        For an image with several overlay layers, return their folders separated by colons. The
        image "debian" is built on first use. Return None if `text` is empty or None.
        """
        return self.provider_for(Options(image=text)).find_image(text) if text else None

    def up(
        self,
        plan: Plan,
        databases: Mapping[str, Path] | None = None,
        *,
        is_owned: bool = False,
        within_s: float = SETTLED_WITHIN_S,
    ) -> None:
        """Create the lab, or repair an existing one, and wait until its nodes are in sync.

        `databases` maps nodes of a new lab to the config.db files that they start from. `is_owned`
        marks the lab as temporary: once this process has exited, `down(only_if_orphaned=True)`
        removes it. Ctrl-C removes a new lab, and keeps one that existed.
        """
        is_new = not self.layout.state.exists()
        try:
            files = {plan.node(node).name: Path(path) for node, path in (databases or {}).items()}
            self._bring_up(plan, files, is_owned, within_s)
            observing.require_services(self.provider, self.plan.hosts)
            own_services.start(self.provider, self.plan.names)
            self.mark_logs()
            self.layout.events.unlink(missing_ok=True)
        except KeyboardInterrupt:
            if is_new:
                self._say(f'interrupted: removing the unfinished lab "{self.name}"')
                self.down()
            else:
                self._say(f'interrupted: lab "{self.name}" remains. Run `up` again, or `down`')
            raise

    def _bring_up(
        self, plan: Plan, databases: Mapping[str, Path], is_owned: bool, within_s: float
    ) -> None:
        for node, path in databases.items():
            plan.select(node)
            if not path.is_file():
                raise LabError(f"There is no file {path}.")
            if not path.read_bytes().startswith(b"SQLite format 3\0"):
                advice = "Specify a config.db file, not an SQL dump."
                raise LabError(f"{path} is not an SQLite database.", advice)
        if databases and plan.options.bare:
            raise LabError("A bare lab starts no daemon, so it cannot start from a database.")
        self.check(plan)
        for line in plan.unused_settings():
            self._say(f"note: {line}")
        provider = self.provider_for(plan.options)
        if is_owned:
            self.own()
        with lab_lock(self.layout.run) as guard_fd:
            with provider.assign_addresses(plan) as plan:
                record = self._open_record(plan, databases, is_owned)
            self.layout.run.mkdir(mode=0o755, parents=True, exist_ok=True)
            provider.make_nodes(record.plan, guard_fd)
            if plan.options.bare:
                provider.finish_booting(record.plan.hosts)
                replace(record, is_complete=True).write(self.layout.record)
                return
            if record.is_complete:
                self.reconnect()
                for name in record.plan.names:
                    ports.set_faults(self.layout, name, {})
            else:
                configuring.configure(provider, plan)
                for node, path in databases.items():
                    self._say(f"{node} starts from the database {path}")
                    configuring.install_database(provider, plan, self._name_of(node), path)
            self._say("starting the daemons")
            if plan.options.qdevice:
                daemons.start_quorum_device(provider, WITNESS)
            on_all(record.plan.names, self.start)
            replace(record, is_complete=True).write(self.layout.record)
        self._say("waiting until all nodes are in sync")
        self.wait(within_s=within_s, give_up_on_exit=True)
        if plan.options.strict:
            on_all(record.plan.names, lambda name: daemons.require_strict(provider, name))
        for line in self.daemons():
            self._say(line)
        provider.finish_booting(record.plan.hosts)
        if plan.options.folders:
            configuring.make_folders(provider, record.plan)
        self.wait(within_s=within_s, busy=not plan.options.folders)

    def down(self, *, only_if_orphaned: bool = False) -> bool:
        """Remove the lab and its data, whatever state it is in. Return whether the lab existed.

        With `only_if_orphaned`, the lab is only removed if its owning process has exited.
        """
        with ExitStack() as stack:
            stack.callback(self._release_ownership)
            stack.enter_context(lab_lock(self.layout.run))
            record = read_record(self.layout.record)
            is_owned = record is not None and record.is_owned
            if only_if_orphaned and not (is_owned and self.own()):
                return False
            was_there = self.layout.state.exists() or self.layout.run.exists()
            self._remove()
        return was_there

    def own(self) -> bool:
        """Take the lock that marks this lab as in use, so that it is not cleaned up as abandoned.

        Return False if another process holds the lock. The lock is held until the lab is removed or
        this process exits.
        """
        self._ownership = self._ownership or claim(self.layout.state)
        return self._ownership is not None

    def disown(self) -> None:
        """Mark a temporary lab as permanent, so that it is kept after this process exits."""
        replace(require_record(self.layout), is_owned=False).write(self.layout.record)
        self.is_disowned = True
        self._release_ownership()

    def join(self, node: Nodes) -> None:
        """Add nodes to the running cluster, as an operator would, and wait until they agree."""
        for name in references(node):
            self._join(name)
            observing.require_services(self.provider, [name])
            own_services.start(self.provider, self.plan.select(name))

    def _join(self, node: str) -> None:
        before = self._resizable_plan()
        after = before.with_node(node)
        if after.options.bare:
            self._store_resized_plan(after)
            self.boot(node)
            return
        self._require_connected(before.names)
        self.wait()
        with lab_lock(self.layout.run) as guard_fd:
            conf = configuring.next_conf(self.provider, before.names[0], adding=node)
            self._store_resized_plan(after)
            self.provider.make_nodes(after, guard_fd)
            configuring.add_to_hosts(self.provider, node, before.names)
            configuring.publish(self.provider, conf, before.names)
            configuring.copy(self.provider, before.names[0], node)
        self.start(node)
        self.wait()
        self.provider.finish_booting([node])
        if after.options.folders:
            configuring.make_folders(self.provider, after)
            self.wait()

    def remove(self, node: Nodes) -> None:
        """Remove nodes and their data from the cluster, and wait until the others are in sync."""
        for name in self._some(node):
            self._remove_member(name)

    def _remove_member(self, node: str) -> None:
        after = self._resizable_plan().without_node(node)
        is_cluster = not after.options.bare
        if is_cluster:
            self._require_connected(after.names)
            if node in self.running():
                self.stop(node)
            self.wait(after.names)
        with lab_lock(self.layout.run):
            if is_cluster:
                conf = configuring.next_conf(self.provider, after.names[0], removing=node)
                configuring.publish(self.provider, conf, after.names)
            self.provider.remove_node(node)
            shutil.rmtree(self.layout.node_state(node), ignore_errors=True)
            self._store_resized_plan(after)
        if is_cluster:
            self.wait()

    def _open_record(self, plan: Plan, databases: Mapping[str, Path], is_owned: bool) -> LabRecord:
        """Load the lab's saved settings from lab.json. For a new lab, create it from `plan`.

        `is_owned` means that the lab belongs to this process, and may be removed once it has
        exited. `databases` maps nodes to initial config.db files, which only a new lab accepts.

        If an earlier `up` was interrupted, its leftovers are removed, and the lab counts as new.

        Raises LabError if the lab exists, and either `databases` are given, or `plan` matches
        neither the lab's current settings nor its original ones.
        """
        record = read_record(self.layout.record)
        if record is not None and record.is_complete:
            there = f'Lab "{plan.lab}" already exists'
            advice = "Remove it with `pmxcfs-lab down`, or choose another name with --lab."
            if plan not in (record.plan, record.asked):
                settings = "; ".join(record.plan.settings_unlike(plan))
                advice += " To repair it with its current settings, run `up` without options."
                raise LabError(f"{there} with different settings ({settings}).", advice)
            if databases:
                raise LabError(f"{there}. Only a new lab can start from a database.", advice)
            return replace(record, is_owned=is_owned)
        if self.layout.state.exists() or self.layout.run.exists():
            self._say("removing the leftovers of an interrupted `up`")
            self._remove()
        provider = self.provider_for(plan.options)
        record = LabRecord(plan, provider.name, is_complete=False, is_owned=is_owned)
        with ports.reserving(self.layout, plan):
            record.write(self.layout.record)
        return record

    def _resizable_plan(self) -> Plan:
        """Check that this lab supports adding and removing nodes, and return its current plan."""
        plan = self.plan
        if Capability.RESIZE not in self.provider.capabilities or plan.local or plan.options.sample:
            advice = (
                "Only labs that use the namespaces provider and were created without --local and "
                "--sample can be resized. Otherwise, run `down`, then `up --nodes COUNT`."
            )
            raise LabError("Nodes cannot join or leave this lab.", advice)
        return plan

    def _require_connected(self, nodes: Sequence[str]) -> None:
        if not any(set(nodes) <= set(side) for side in self.groups()):
            raise LabError(
                "Nodes cannot join or leave while the others are partitioned.", "Run `heal` first."
            )

    def _store_resized_plan(self, plan: Plan) -> None:
        """Save the lab's new list of nodes to lab.json, after a node was added or removed."""
        record = require_record(self.layout)
        # Also save the plan that the lab was created with. On an existing lab, `up` compares its
        # options with both plans. Repeating the first `up` command thus still repairs the lab,
        # instead of failing because the nodes differ.
        asked = record.asked or record.plan
        replace(record, plan=plan, asked=asked).write(self.layout.record)

    def _release_ownership(self) -> None:
        if self._ownership is not None:
            self._ownership.close()
            self._ownership = None

    def _remove(self) -> None:
        self._end_link_processes()
        ports.stop_forwarders(self.layout)
        for provider in reversed(self._candidates):  # lab.json may be gone; the most capable first
            provider.remove_nodes()
        shutil.rmtree(self.layout.run, ignore_errors=True)
        if self.layout.state.exists():
            shutil.rmtree(self.layout.state)
        for root in (self.layout.state_root, self.layout.run_root):
            with suppress(OSError):  # the folder is not empty if other labs exist
                root.rmdir()
