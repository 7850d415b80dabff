"""Checks a command's arguments on the host, before a nested kernel is booted for it."""

import os

import typer

from pmxcfs_lab.lab import Lab
from pmxcfs_lab.labfile.loading import LabFile
from pmxcfs_lab.plan import Plan

IS_CHECK_ONLY = bool(os.environ.get("PMXCFS_LAB_CHECK_ONLY"))
"""Set by lab/nested-kernel/place.sh, which then runs the same command in the nested kernel."""


def exit_if_check_only(lab: Lab, file: LabFile, plan: Plan) -> None:
    """In a check, raise LabError if no such lab can be started, and otherwise end the command."""
    if not IS_CHECK_ONLY:
        return
    lab.require_support(plan)
    file.require_support(lab.provider_for(plan.options))
    file.contents(plan)
    lab.find_image(plan.options.image)
    raise typer.Exit
