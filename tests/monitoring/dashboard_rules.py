"""Converts the dashboard on standard input to recording rules, so that promtool can evaluate it.

Each query is recorded as `panel{title="…", query="A"}`, with all jobs and templates selected.
"""

import json
import sys
from string import Template

VARIABLES = {"job": ".*", "template": ".*", "__rate_interval": "4m"}


def main() -> None:
    rules = [
        {
            "record": "panel",
            "expr": Template(target["expr"]).substitute(VARIABLES),
            "labels": {"title": panel["title"], "query": target["refId"]},
        }
        for panel in json.load(sys.stdin)["panels"]
        for target in panel["targets"]
    ]
    json.dump({"groups": [{"name": "dashboard", "rules": rules}]}, sys.stdout)


if __name__ == "__main__":
    main()
