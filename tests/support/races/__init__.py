"""Several processes race on a few files, and a model looks for an order that explains the results.

``racer`` makes the calls, ``rounds`` draws them from a seed, and ``model`` judges each round.
"""
