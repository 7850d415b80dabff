"""Network faults: their rules, and the kernel filters and the switch that apply them."""
