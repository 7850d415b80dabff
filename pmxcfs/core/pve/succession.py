"""Answers whether a VMID has passed to another guest."""

from typing import NamedTuple

from pmxcfs.core.pve.guests import guest_of, is_same_guest, uid_of
from pmxcfs.core.pve.references import resource_type


class Succession(NamedTuple):
    """An earlier and a later file with the same VMID.

    Attributes:
        was_created: whether the history or the task log shows a creation between the two.
    """

    earlier_path: bytes
    earlier: bytes
    later_path: bytes
    later: bytes
    was_created: bool

    @property
    def is_reused(self) -> bool:
        """Whether they belong to different guests."""
        return self.is_recorded_reuse or is_same_guest(self.earlier, self.later) is False

    @property
    def is_certainly_same(self) -> bool:
        """Whether they belong to one guest. Different files without any mark do not show that."""
        has_proof = self.earlier == self.later or is_same_guest(self.earlier, self.later)
        return bool(has_proof) and not self.is_recorded_reuse

    @property
    def is_recorded_reuse(self) -> bool:
        """Whether more shows a reuse than the files' marks, which an accident can change too."""
        if resource_type(self.earlier_path) != resource_type(self.later_path):
            return True
        if not self.was_created:
            return False
        # It may have been restored from its vzdump backup. A MAC address alone does not show that.
        has_identity = uid_of(self.earlier) or "smbios1" in guest_of(self.earlier).lines
        return not (has_identity and is_same_guest(self.earlier, self.later))
