"""Random changes of a file's bytes, for fuzzing its reader."""

from hypothesis import strategies as st


def mutations(words=()):
    """Return a strategy for some changes: where, how many bytes go, and what replaces them."""
    new = st.one_of(
        st.binary(max_size=4), st.sampled_from([bytes(8), b"\xff" * 8, b"7" * 11, *words])
    )
    places = st.randoms(use_true_random=True).map(lambda random: random.random())
    removed = st.one_of(st.none(), st.integers(0, 20))  # None: as many as are inserted
    return st.lists(st.tuples(places, removed, new), min_size=1, max_size=5)


def mutated(content, changes):
    """Return the content with the changes that ``mutations`` has drawn."""
    for share, removed, new in changes:
        at = int(share * len(content))
        content = content[:at] + new + content[at + (len(new) if removed is None else removed) :]
    return content
