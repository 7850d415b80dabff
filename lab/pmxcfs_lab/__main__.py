"""Entry point of `pmxcfs-lab` and `python -m pmxcfs_lab`."""

import sys


def main() -> None:
    """Run `pmxcfs-lab`. If the `lab` extra is not installed, report the missing package."""
    try:
        from pmxcfs_lab.cli import main as run
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("pmxcfs"):
            raise
        sys.exit(f"pmxcfs-lab: the package {error.name} is missing: run pip install 'pmxcfs[lab]'")
    run()


if __name__ == "__main__":
    main()
