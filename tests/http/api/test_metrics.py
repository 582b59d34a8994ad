"""The conversion of samples into the text format of Prometheus."""

import pytest

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.http.api.metrics import exposition, families, parse_sample
from tests.http.api.metric_rules import faults


def test_label_values_may_contain_commas_quotes_and_newlines() -> None:
    assert parse_sample('a_total{x="1,2",y="say \\"hi\\"\\n",z="back\\\\slash"}') == (
        "a_total",
        {"x": "1,2", "y": 'say "hi"\n', "z": "back\\slash"},
    )
    assert parse_sample("plain") == ("plain", {})


@pytest.mark.parametrize("sample", ["", "1a", "a{", "a{x=1}", 'a{x="1"y="2"}', "a b"])
def test_invalid_sample_is_an_error(sample: str) -> None:
    with pytest.raises(RemoteProtocolError):
        parse_sample(sample)


def test_type_of_a_metric_follows_from_its_name() -> None:
    samples = {
        'r_bucket{le="1"}': 2,
        'r_bucket{le="+Inf"}': 3,
        "r_count": 3,
        "r_sum": 9,
        "requests_total": 5,
        "open_count": 1,
    }
    assert {metric.name: metric.type for metric in families(samples)} == {
        "r": "histogram",
        "requests": "counter",
        "open_count": "gauge",
    }


def test_prometheus_text_contains_every_sample_once() -> None:
    text = exposition(
        {'r_bucket{le="+Inf"}': 3, "r_count": 3, "r_sum": 9, "requests_total": 5}
    ).decode()
    lines = [line for line in text.splitlines() if not line.startswith("#")]
    assert sorted(lines) == [
        'r_bucket{le="+Inf"} 3.0',
        "r_count 3.0",
        "r_sum 9.0",
        "requests_total 5.0",
    ]


def test_buckets_of_a_histogram_are_ordered_by_their_bounds() -> None:
    bounds = ["+Inf", "100", "50", "1000"]
    samples = {f'r_bucket{{route="{route}",le="{bound}"}}': 1 for bound in bounds for route in "ab"}
    (metric,) = families(samples)
    assert [(sample.labels["route"], sample.labels["le"]) for sample in metric.samples] == [
        (route, bound) for route in "ab" for bound in ("50", "100", "1000", "+Inf")
    ]
    with pytest.raises(RemoteProtocolError):
        families({'r_bucket{le="many"}': 1})


@pytest.mark.parametrize(
    ("name", "kind", "fault"),
    [
        ("a_requests", "counter", "ends in _total, or is a counter, but not both"),
        ("a_links_total", "gauge", "ends in _total, or is a counter, but not both"),
        ("a_links_count", "gauge", "has a name or label that is reserved for histograms"),
        ("a_gauge_links", "gauge", "has its type in its name"),
        ("a:links", "gauge", "has a colon in its name"),
        ("a_openLinks", "gauge", "uses camelCase"),
        ("a_lag_ms", "gauge", "abbreviates a unit"),
        ("a_lag_milliseconds", "gauge", "has another unit than seconds or bytes"),
        ("a_lag_hours", "gauge", "has another unit than seconds or bytes"),
    ],
)
def test_fault_in_the_name_of_a_metric_is_found(name: str, kind: str, fault: str) -> None:
    text = f"# HELP {name} A help text.\n# TYPE {name} {kind}\n{name} 1\n"
    assert list(faults(text)) == [f"{name} {fault}"]


def test_missing_help_text_and_repeated_sample_are_found() -> None:
    head = "# HELP a_links \n# TYPE a_links gauge\n"
    assert list(faults(f"{head}a_links 1\na_links 2\n")) == [
        "a_links has no help text",
        "a_links has a sample twice",
    ]
    sound = head.replace("a_links \n", "a_links Open links.\n")
    assert list(faults(f'{sound}a_links{{lane="data"}} 1\na_links{{lane="control"}} 1\n')) == []
