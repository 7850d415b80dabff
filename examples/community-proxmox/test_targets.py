"""Unchanged integration targets of community.proxmox, on a cluster that has lost a node."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

TARGETS = ("proxmox_firewall_info", "proxmox_pool", "proxmox_cluster_firewall_security_group")


def configure(collection, cluster, node):
    access = cluster.access(node)
    settings = {
        "api_host": f"{access.host}:{access.api_port}",  # the targets have no setting for the port
        "api_user": access.api_user,
        "api_password": access.password,
        "validate_certs": False,
        "node": node,
    }
    (collection / "tests/integration/integration_config.yml").write_text(json.dumps(settings))


@pytest.mark.parametrize("target", TARGETS)
def test_integration_target_passes_in_majority_partition(target, collection, pmxcfs_cluster):
    pmxcfs_cluster.fault("isolate", node=3)
    pmxcfs_cluster.wait("1,2")
    configure(collection, pmxcfs_cluster, "node1")

    ansible_test = Path(sys.executable).with_name("ansible-test")
    result = subprocess.run(
        [ansible_test, "integration", "--allow-unsupported", "--color=no", target],
        cwd=collection,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=3600,
    )

    assert result.returncode == 0, result.stdout
    # ansible-test also succeeds if it skips the target.
    recap = re.search(r"^testhost +: ok=[1-9].* failed=0 .*", result.stdout, re.MULTILINE)
    assert recap, result.stdout
    print(recap[0])
    pmxcfs_cluster.heal()
    pmxcfs_cluster.trees_are_equal()
