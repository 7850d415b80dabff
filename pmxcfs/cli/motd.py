"""Prints the login warning for the pam_motd script of an earlier release."""

import runpy

if __name__ == "__main__":
    runpy.run_module("pmxcfs.tools.status.motd", run_name="__main__")
