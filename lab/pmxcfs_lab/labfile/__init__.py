"""Lab files: a lab, and a run on it, written down as YAML.

`model` defines the keys, and is the source of the JSON Schema. `reading` checks a file against it,
`loading` turns the result into a plan, files and a scenario, and `starting` into a lab and back.
"""
