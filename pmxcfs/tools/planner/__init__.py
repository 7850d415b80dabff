"""What the planners of all commands share. A planner is a pure function from facts to a plan.

It has no access to the host: all that it knows is in its arguments.
A ``plan`` consists of changes and of ``decisions``, and ``effects`` says what the changes mean.
``pmxcfs.tools.check`` examines its result, and ``pmxcfs.tools.wording`` turns it into text.
"""
