#!/bin/sh
# The traffic of a run: lease an address for a new guest, and note what the agent has promised.
set -e
name=$(hostname)-$(date +%s%N)
address=$(./agent.py lease "$name" 2>/dev/null)  # the errors are in the agent's log
echo "$address $name" >>/run/promised-leases
