nodes: 3
files:
  addresses/: ""
  priv/lock/: ""
services:
  agent:
    command: ./agent.py serve
    ready: ./agent.py list
