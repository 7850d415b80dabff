"""What the plans of all commands consist of. Planning is a pure function from facts to a plan.

A command *proposes* versions, and ``pmxcfs.tools.settling`` decides on them with the result check.
A ``plan`` consists of changes and of ``decisions``, and ``effects`` says what the changes mean.
``pmxcfs.tools.wording`` turns it into text.
"""
