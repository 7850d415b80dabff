"""The signs that another host belongs to a cluster, read from real sockets."""

import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from pmxcfs.tools.system import peers

NEW_CERTIFICATE = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=pve -keyout {0}.key -out {0}"


@pytest.mark.parametrize("authority", ["ours", "another"])
def test_a_web_interface_shows_whose_certificate_it_has(tmp_path, monkeypatch, authority):
    for name in {"ours", authority}:
        subprocess.run(NEW_CERTIFICATE.format(name).split(), cwd=tmp_path, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "ours", tmp_path / "ours.key")
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(30)
        monkeypatch.setattr(peers, "WEB_PORT", server.getsockname()[1])
        pool.submit(lambda: context.wrap_socket(server.accept()[0], server_side=True).close())
        is_ours = peers.has_certificate_from((tmp_path / authority).read_bytes(), "127.0.0.1")
    assert is_ours == (authority == "ours")


def test_only_a_closed_port_shows_that_corosync_does_not_listen():
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))
        address = listener.getsockname()
        assert peers.may_run_corosync(*address)
    assert not peers.may_run_corosync(*address)
