"""The invitation with which a new host joins a cluster: corosync.conf and the cluster's key."""

import base64
import hashlib
import json
from dataclasses import asdict, dataclass
from typing import Any

from pmxcfs.core.errors import CommandError

_HEADER = "pmxcfs invitation: contains the key of the cluster, which is root on all its nodes"
_TRAILER = "end of invitation, sha256 "


@dataclass(frozen=True, slots=True)
class Invitation:
    """The data that a new host needs to join a cluster.

    Attributes:
        node: the name of the host that is invited.
        made_s: the UNIX time at which the invitation was created, by the inviting node's clock.
        conf: the content of the cluster's corosync.conf.
        key: corosync's authkey; empty if the cluster does not encrypt.
        guests: the VMIDs that are in use in the cluster.
    """

    node: str
    made_s: int
    conf: str
    key: bytes
    guests: tuple[int, ...] = ()

    def encode(self) -> str:
        """Encode the invitation as checksummed text, which stays valid if lines are re-wrapped."""
        fields = {**asdict(self), "key": base64.b64encode(self.key).decode(), "version": 1}
        body = json.dumps(fields, separators=(",", ":")).replace(" ", "\\u0020")
        return f"{_HEADER}\n{body}\n{_TRAILER}{_digest(body)}\n"

    @classmethod
    def decode(cls, text: str) -> "Invitation":
        """Parse an invitation, even if its white space was changed; fail if it is damaged."""
        if not text.strip():
            raise CommandError(
                "the input is empty: expected an invitation. If the invite command failed, see "
                "its error above"
            )
        _, first, rest = _without_whitespace(text).partition(_without_whitespace(_HEADER))
        if not first:
            raise CommandError(
                f'this is not an invitation: it should begin with "{_HEADER.partition(":")[0]}". '
                "To get one, run this on a node of the cluster: pmxcfs-ctl cluster invite"
            )
        body, _, end = rest.partition(_without_whitespace(_TRAILER))
        if not end.startswith(_digest(body)):
            raise CommandError(
                "the invitation is damaged or incomplete: get a new one with pmxcfs-ctl "
                "cluster invite"
            )
        fields: dict[str, Any] = json.loads(body)
        if fields.pop("version") != 1:
            raise CommandError("the invitation is from a newer pmxcfs: upgrade this host first")
        key = base64.b64decode(fields.pop("key"))
        return cls(**{**fields, "guests": tuple(fields["guests"])}, key=key)


def _without_whitespace(text: str) -> str:
    return "".join(text.split())


def _digest(body: str) -> str:
    return hashlib.sha256(body.encode(errors="replace")).hexdigest()
