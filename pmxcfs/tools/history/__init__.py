"""``pmxcfs-ctl history``, ``diff`` and ``show``, which print what ``tools.timeline`` knows.

``command_line`` has the three commands. ``listing`` prints the changes by key, and
``revision_list`` the single revisions. ``comparison`` prints the net change of a period, and
``one_unit`` selects versions of one guest, entry or file. ``coverage`` says which sources an answer
rests on. The manual is docs/changes.md.
"""
