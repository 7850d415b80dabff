"""Detection of benchmark regressions from ratios to the C daemon."""

from bench.check import fallen_behind, ratios


def test_a_ratio_compares_both_daemons_of_one_run():
    figures = {"alone": {"ours": {"stat": {"ops_s": 30.0}}, "reference": {"stat": {"ops_s": 20.0}}}}
    assert ratios(figures) == {"alone": {"stat": 1.5}}


def test_regression_is_reported_only_beyond_the_noise_margin():
    recorded = {"alone": {"stat": 2.0, "unlink": 1.0}}
    assert fallen_behind({"alone": {"stat": 1.3, "unlink": 5.0}}, recorded) == []
    assert fallen_behind({"alone": {"stat": 1.1, "unlink": 1.0}}, recorded) == [
        "alone, stat: 1.10 of the C daemon, recorded 2.00"
    ]


def test_unmeasured_benchmark_is_not_a_regression():
    assert fallen_behind({}, {"alone": {"stat": 2.0}}) == []
