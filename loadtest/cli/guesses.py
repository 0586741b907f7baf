"""Commands that users of other tools try, and the Kessai commands that do those jobs."""

from typing import Final

from deploy.cli.root_group import Suggestion

_SWITCH_SITE: Final = Suggestion("site switch --to SITE", "make the other site active")
_HANDOVER: Final = Suggestion("handover", "change the leader within a site")
_STATUS: Final = Suggestion("status", "show sites, nodes and alarms")
_DRILL: Final = Suggestion("drill run NAME", "inject a fault under load")
_DOWN: Final = Suggestion("down", "stop the cluster")
_LOAD: Final = Suggestion("load", "run a load test")
_DOWNLOAD: Final = Suggestion("up --download-only", "download all tools and libraries")

_SWITCHES: Final = ("failover", "switchover", "failback", "promote")

GUESSES: Final = {
    **dict.fromkeys((*_SWITCHES, "switch"), (_SWITCH_SITE, _HANDOVER)),
    **{f"site {guess}": (_SWITCH_SITE,) for guess in _SWITCHES},
    **dict.fromkeys(("health", "ps"), (_STATUS,)),
    **dict.fromkeys(("list", "ls"), (_STATUS, Suggestion("drill list", "list the drills"))),
    **dict.fromkeys(("download", "fetch", "install"), (_DOWNLOAD,)),
    "lint": (Suggestion("validate FILE", "check an input file"),),
    "restore": (Suggestion("backup restore", "restore the ledger from a backup"),),
    **dict.fromkeys(("kill", "crash"), (Suggestion("stop --kill NAME", "crash a process"), _DRILL)),
    "freeze": (Suggestion("stop --freeze NAME", "make a process hang"), _DRILL),
    "rejoin": (Suggestion("site rejoin", "bring back a site after a takeover by the last one"),),
    "clean": (_DOWN, Suggestion("lab clean", "remove what finished runs left behind")),
    "drill *": (_DRILL,),
    "chaos": (_DRILL,),
    "run": (_DRILL, _LOAD),
    "locust": (_LOAD,),
    "start": (Suggestion("up", "start a cluster, or its stopped processes"),),
    "shutdown": (_DOWN,),
    "history": (Suggestion("events", "list failovers and operator actions"),),
    "reinit": (Suggestion("new-disk", "reinitialise a node's data"),),
    "reconcile": (Suggestion("acquirer reconcile", "compare a daily file with the ledger"),),
    "version": (Suggestion("--version", "show the version"),),
    "help": (Suggestion("--help", "list the commands"),),
}
"""By the words after `kessai`. `*` is any word for which Click finds no similar spelling."""
