"""In the lab's image, a port only listens on all addresses if the container has its own network.

Each case builds a network in a new namespace, which is connected to nothing outside the test.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.needs("namespaces")

DOCKERFILE = Path(__file__).parents[3] / "lab/Dockerfile"

# The script begins in the engine's namespace, and makes the container's with `ip netns`.
PREPARE = "mount -t tmpfs tmpfs /run; ip netns add box; ip -n box link set lo up"
VETH = "ip link add out type veth peer eth0 netns box; ip -n box address add 192.0.2.2/24 dev eth0"
BRIDGE = "ip -n box link add docker0 type bridge; ip -n box address add 198.51.100.1/24 dev docker0"
TAP = "ip -n box tuntap add tap0 mode tap; ip -n box address add 192.0.2.100/24 dev tap0"
TUN = TAP.replace("mode tap", "mode tun")
IDLE = "ip -n box link add idle type bridge"
INNER_VETH = "ip -n box link add v0 type veth peer v1; ip -n box address add 192.0.2.2/24 dev v0"

BIND = """
import os, socket
from pmxcfs_lab.host.ports import bound_socket
if "HOST_SOCKET" in os.environ:
    os.mkdir("/run/systemd")
    of_host = socket.socket(socket.AF_UNIX)
    of_host.bind(os.environ["HOST_SOCKET"])
print(bound_socket(0).getsockname()[0])
"""


def bound_address(*network, **variables):
    # The shell stays, since the engine's namespace and its veth would end with it.
    script = "; ".join([PREPARE, *network, 'nsenter --net=/run/netns/box "$@"', "true"])
    command = ["unshare", "--net", "--mount", "sh", "-ec", script, "sh", sys.executable, "-c", BIND]
    environment = {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin", **variables}
    return subprocess.check_output(command, env=environment, text=True).strip()


@pytest.fixture(scope="module")
def image():
    """Return the lab's variables in the image."""
    return dict(re.findall(r"(PMXCFS_LAB_\w+)=(\S+)", DOCKERFILE.read_text()))


def test_published_ports_arrive_in_a_container_with_its_own_network(image):
    assert bound_address(VETH, IDLE, **image) == "0.0.0.0"


@pytest.mark.needs("host-root")  # for /dev/net/tun
def test_the_tap_of_a_rootless_engine_is_no_host_network_but_a_vpn_is(image):
    assert bound_address(TAP, **image) == "0.0.0.0"
    assert bound_address(TUN, **image) == "127.0.0.1"


@pytest.mark.parametrize("network", [[BRIDGE], [VETH, BRIDGE], [INNER_VETH], []])
def test_any_other_network_only_gets_the_loopback(image, network):
    assert bound_address(*network, **image) == "127.0.0.1"


def test_a_host_that_is_itself_a_container_is_recognised_by_its_systemd(image):
    assert bound_address(VETH, HOST_SOCKET="/run/systemd/private", **image) == "127.0.0.1"


def test_outside_the_image_no_network_gets_all_addresses():
    assert bound_address(VETH) == "127.0.0.1"


def test_the_user_can_choose_the_address(image):
    assert bound_address(BRIDGE, **image | {"PMXCFS_LAB_LISTEN": "0.0.0.0"}) == "0.0.0.0"
