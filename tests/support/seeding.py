"""Makes the examples of property-based tests depend on a seed, and on nothing else.

``make test`` always draws the same examples. ``make test-random`` sets ``PROPERTY_SEED`` to draw
new and more ones.
"""

import os

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants

SEED = int(os.environ.get("PROPERTY_SEED", "0"))


def configure_hypothesis():
    """Load our settings. This must happen before the tests are imported."""
    settings.register_profile(
        "pmxcfs",
        derandomize=not SEED,  # otherwise --hypothesis-seed decides
        database=None,
        max_examples=1000 if SEED else 100,
        deadline=None,  # a busy machine is not a bug
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("pmxcfs")
    # Hypothesis also draws literals from all imported modules, and has no setting against that.
    # The examples would change with every edit, and with the tests that a worker ran before.
    assert callable(providers._get_local_constants)
    providers._get_local_constants = Constants
