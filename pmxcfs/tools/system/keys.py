"""Reads keys and certificates with openssl."""

import os

from pmxcfs.core.corosync.running import run_briefly


def public_key_in(text: bytes) -> bytes | None:
    """Return a key's or a certificate's public key: nothing if it is neither, None if unknown."""
    if b"CERTIFICATE-----" in text and b"PRIVATE KEY-----" not in text:
        arguments = ["x509", "-noout", "-pubkey"]
    elif b"PUBLIC KEY-----" in text:
        arguments = ["pkey", "-pubin"]
    else:
        arguments = ["pkey", "-pubout", "-passin", "pass:"]
    try:
        ended = run_briefly(["openssl", *arguments], os.environ, given=text)
    except OSError:
        return None
    return None if ended is None else ended.stdout
