"""Libraries can be imported while the modules that the daemon does not use are left out."""

import subprocess
import sys

PROGRAM = """
from pmxcfs.daemon.process.unused_modules import left_out

with left_out():
    from urllib.request import HTTPRedirectHandler

    class Handler(HTTPRedirectHandler):  # as in prometheus_client 0.27
        http_error_308 = HTTPRedirectHandler.http_error_302

import urllib.request
assert urllib.request.HTTPRedirectHandler is not HTTPRedirectHandler
"""


def test_a_library_may_name_the_methods_of_a_class_that_is_left_out():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
