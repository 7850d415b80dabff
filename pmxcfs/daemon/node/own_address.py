"""Finds the IP address that this node announces to the others, without blocking the event loop."""

import trio

from pmxcfs.core.host.instance import StartError
from pmxcfs.core.host.start_checks import no_address, resolve
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import Options
from pmxcfs.daemon.loop.threads import in_thread

log = get_logger("main")

LOOKUP_S_MAX = 30
"""The timeout for resolving the host name at startup."""


async def own_address(
    options: Options, listed: str | None = None, *, is_removed: bool = False
) -> str | None:
    """Return the IP address that this node announces to the other nodes, or None if it has none.

    This is the first non-loopback address that the node's name resolves to.

    Args:
        listed: the node's address in corosync.conf, used as a fallback.
        is_removed: whether the node was removed from its cluster. ``listed`` is then ignored.

    Raises:
        StartError: the node needs an address, but has none. It needs one unless it was removed, or
            its name comes from ``--nodename`` and so may not be a host name.
    """
    address = None
    with trio.move_on_after(LOOKUP_S_MAX):
        address = await in_thread(resolve, options.node_name, abandon_on_cancel=True)
    if address is not None:
        return address
    if listed is not None and not is_removed:
        log.info(
            "the host name does not resolve to a usable address: "
            "using this node's address from corosync.conf",
            address=listed,
        )
        return listed
    # Other nodes cannot reach a node without an address. But a removed node needs none, and a name
    # set with --nodename need not be a host name.
    if not options.has_given_name and not is_removed:
        raise StartError(str(no_address(options.node_name)))
    log.warning("cannot announce an IP address to the cluster: the node's name does not resolve")
    return None
