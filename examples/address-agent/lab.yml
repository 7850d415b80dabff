nodes: 3
files:
  addresses/: ""
  priv/lock/: ""
services:
  agent:
    command: ./agent.py serve
    ready: ./agent.py list
run:
  seconds: 60
  traffic:
    - {kind: command, line: ./guest.sh, every_s: 0.2}
  checks:
    leases-are-kept: {function: "invariant.py:leases_are_kept"}
    agent-answers: {command: ./agent.py list, when: end}
  chaos:
    kinds: [isolate, stop, kill, call_fails, call_uncertain, call_held]
    lasts_s: [3, 6]
    pause_s: [1, 2]
