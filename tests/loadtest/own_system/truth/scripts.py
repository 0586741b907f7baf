"""Cases with written steps, which show when a drill repairs its fault and how it judges a rate."""

import math

from tests.loadtest.own_system.truth.cases import Case, Outage

_STEADY = '{ do = "steady", for_s = 2 }'
_FAULT = '{ do = "command", target = "fail" }'

ENDINGS = {
    "a short hold": f'{{ do = "hold", for_s = 1 }}, "heal", {_STEADY}',
    "heal at once": f'"heal", {_STEADY}',
    "no heal": '{ do = "hold", for_s = 1 }',
}
SHARES = {"everything": 1, "one shard": 1 / 8}
SYMPTOMS = {"refuses": "retry", "hangs": "retry", "loses replies": "reverse"}
"""Each comes with the terminals' policy."""

FAILOVER_S = 4
LIMIT_S = 8
HOLD_S = 6


def _with_outage(length_s, share, symptom, ending):
    return Case(
        seed=1,
        run="fault",
        policy=SYMPTOMS[symptom],
        outages=[Outage("fail", 0, length_s, SHARES[share], symptom)],
        script=f"""
            steps = [{_STEADY}, {_FAULT}, {ENDINGS[ending]}]
            thresholds = {{ max_downtime_ms = {1000 * LIMIT_S}, max_error_percent = 100 }}
        """,
    )


def _with_rate(times):
    """Its 40 terminals can send about 130 payments per second, and the base rate is 30."""
    rate = f'{{ do = "rate", times = {times} }}, {{ do = "hold", for_s = 8 }}'
    back = f'{{ do = "rate", times = 1 }}, {_STEADY}'
    return Case(1, "fault", reply_s=0.3, script=f"steps = [{_STEADY}, {rate}, {back}]")


_HARMLESS = f"""
    steps = [{_STEADY}, {_FAULT}, {{ do = "hold", for_s = {HOLD_S} }}, "heal", {_STEADY}]
    thresholds.max_downtime_ms = 60000
"""

SCRIPTS = {
    "harmless": Case(1, "fault", script=_HARMLESS),
    "rate within reach": _with_rate(1.5),
    "rate out of reach": _with_rate(6),
    **{
        f"{name}: {share} {symptom}, {ending}": _with_outage(length_s, share, symptom, ending)
        for name, length_s in {"no failover": math.inf, "failover": FAILOVER_S}.items()
        for share in SHARES
        for symptom in SYMPTOMS
        for ending in ENDINGS
    },
}
