"""The frames between the IPC proxy and the daemon. ``relay.c`` has the proxy's side.

A frame is a header and a request or response, with numbers in native byte order. The proxy waits
for each response before it sends the next request. A header of zeros is a heartbeat, which the
proxy returns.
"""

import struct
from typing import Final

FORMAT: Final = "2"
"""Changes if a daemon and a proxy of different releases could not work together.

That happens if the proxy is restarted during an upgrade or a downgrade. The prepared response needs
no new value: an earlier proxy ignores it, and a later one sees from the page's size if it is there.
"""

TOPICS: Final = 4096
HIT_COUNTERS: Final = 256
PREPARED_AT: Final = 8 * (HIT_COUNTERS + TOPICS)
"""The shared page has a hit counter for each lowest byte of a request's id, then the version of
each topic, and from this offset on the prepared response."""

REQUEST: Final = struct.Struct("=II16s")
"""The header of a request: size of the body, its kind, and a ``CLIENT``."""

HASHED_REQUEST: Final = 2
"""The kind of a request of which the proxy would only keep a keyed hash. Others have the kind 1, as
do all that an earlier proxy sends. An earlier daemon treats both kinds alike."""

CLIENT: Final = struct.Struct("=iIII")
"""The fields of ``protocol.Client``."""

RESPONSE: Final = struct.Struct("=IIQ")
"""The header of a response: size of the body, its topic, and the version of that topic."""

PING: Final = RESPONSE.pack(0, 0, 0)
