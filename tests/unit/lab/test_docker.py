"""The lab's errors for a container engine that does not work."""

import os
import socket
import subprocess
import sys

import pytest

PROGRAM = """
from pmxcfs_lab import cli
from pmxcfs_lab.providers import docker
docker.ANSWER_WITHIN_S = 0.1
cli.main()
"""


@pytest.mark.tier("ci")
@pytest.mark.parametrize(("runs", "problem"), [(True, "is not responding"), (False, "make engine")])
def test_broken_docker_engine_is_reported(runs, problem, tmp_path):
    path = f"{tmp_path}/docker.sock"
    with socket.socket(socket.AF_UNIX) as engine:
        if runs:
            engine.bind(path)
            engine.listen()  # but never answers
        ended = subprocess.run(
            [sys.executable, "-c", PROGRAM, "--provider", "docker", "up"],
            capture_output=True,
            text=True,
            env={**os.environ, "DOCKER_HOST": f"unix://{path}"},
            check=False,
        )
    assert ended.returncode == 1
    assert problem in ended.stderr
    assert "Traceback" not in ended.stderr
