"""The daemon's entry point. It raises the priority first, since imports are slow on a busy host."""

from pmxcfs.daemon.process import boost


def main() -> None:
    """Run the daemon until it is stopped, and exit with its status."""
    boost.begin_start()
    from pmxcfs.daemon.launch import launch

    launch()


if __name__ == "__main__":
    main()
