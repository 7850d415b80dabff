"""What a lab keeps on the host: its record, background processes, cgroups and disks."""
