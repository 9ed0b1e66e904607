"""Runs the same command lines with both binaries, and compares their writes and exit codes."""

import json
import random
import re
import shlex
import subprocess
from collections.abc import Iterator

from comparison import Comparator
from messages import Fields, Json, Request
from pair import UNKNOWN_ID, Pair
from proxy import RecordingProxy
from testbed import ENVIRONMENT, TIMEOUT_S

GITHUB = (
    "GITHUB_ACTIONS=true GITHUB_RUN_NUMBER=7 GITHUB_RUN_ID=70 GITHUB_REPOSITORY=acme/shop GITHUB_WORKFLOW=deploy "
    "GITHUB_EVENT_NAME=push GITHUB_REF=refs/heads/main GITHUB_SERVER_URL=https://ci.example"
)

#: In a command line, `LOCK` stands for an unused lock, `HELD` for a held one, and `LEASE` for the
#: lease of `HELD`. `NAME` is an unused holder name. Variables precede the command.
SHARED_OPTIONS = [
    *("", "--ttl 2h", "--wait 5m", "--owner anna", "--metadata job=17", "--reason release", "--lock-delay 10m"),
    *("--shared", "--permits 2 --limit 3", "--build 7", "--priority 3", "--max-hold 4h", "--min-hold 40m"),
    *(f"--under {UNKNOWN_ID}", "--override hotfix", "--as NAME", "--as NAME --held"),
    *("LOCK-2", "LOCK-2 --any", "LOCK-2 LOCK-3 --any=2"),
]
OPTIONS = {
    "acquire LOCK": [
        *SHARED_OPTIONS,
        *("--forever", "--session SESSION", "--grace 1m", "--request-id REQUEST --owner anna"),
        *("--as NAME --ttl 2h", "--as NAME --forever", "--as NAME --background"),
    ],
    "run LOCK": [
        *SHARED_OPTIONS,
        *("--once-per 24h", "--at-most 1h", "--if-held skip", "--freeze LOCK-frozen/", "--on-failure keep"),
    ],
    "lock LOCK --as NAME": [
        *("--for 8h", "--until-unlocked", "--for 8h --reason demo", "--for 8h --wait", "--for 8h --wait 5m"),
        *("--for 8h --background", "--for 8h --override hotfix", "--for 8h --take-over outage"),
    ],
    "hand-over LEASE": [
        *("--owner blue", "--owner blue --ttl 10m", "--owner blue --forever", "--session SESSION", "--as NAME"),
        *("--as NAME --ttl 2h", "--as NAME --forever", "--owner blue --metadata job=17 --request-id REQUEST"),
    ],
}
OTHER_LINES = [
    *("acquire HELD", "acquire HELD --as NAME --background", "run HELD", "run HELD --if-held skip"),
    *("lock HELD --for 8h", "lock HELD --for 8h --take-over outage --now", "unlock LOCK --as NAME"),
    *("renew LEASE", "renew --as NAME --ttl 2h", "release LEASE", "release --as NAME"),
    *(f"OARLOCK_AS=NAME {line}" for line in ("acquire LOCK", "acquire LOCK --ttl 2h", "acquire LOCK --forever")),
    *(f"OARLOCK_AS=NAME {line}" for line in ("run LOCK", "lock LOCK --for 8h", "hand-over LEASE --ttl 2h")),
    *(f"{GITHUB} {line}" for line in ("acquire LOCK --ci", "run LOCK --ci")),
    "OARLOCK_OWNER=anna acquire LOCK",
    "run LOCK --on-failure keep -- false",
    "run LOCK --as NAME -- OARLOCK run LOCK --ttl 1h -- true",
    "run LOCK --as NAME -- OARLOCK acquire LOCK LOCK-2",
]
RANDOM_COMBINATIONS = 12

#: The kinds of request that must both succeed and be rejected.
KINDS = [f"oarlock {command.split()[0]}" for command in OPTIONS]


def compare_command_lines(pair: Pair, programs: tuple[str, str], seed: str) -> None:
    generator = random.Random(seed)
    proxies = [RecordingProxy(side.cluster) for side in pair.sides]
    for number, template in enumerate(_templates(generator)):
        line = _fill(pair, template, number, generator)
        pair.log(line)
        lines = (line, pair.comparator.to_candidate(line.encode()).decode())
        expected, actual = map(_run, programs, proxies, lines)

        pair.log(f"    {expected!r:.1000}")
        pair.tally.requests += len(expected["requests"])
        pair.tally.count(f"oarlock {next(word for word in line.split() if '=' not in word)}", expected["exit"] == 0)
        # A field that a request gains is a difference, because an older node would reject it.
        pair.check(expected, actual, Comparator(released_fields=None))


def _templates(generator: random.Random) -> Iterator[str]:
    for command, options in OPTIONS.items():
        yield from (f"{command} {option}" for option in options)
    yield from OTHER_LINES
    yield f"hand-over {UNKNOWN_ID} --owner blue"

    for _ in range(RANDOM_COMBINATIONS):
        command = generator.choice(["acquire LOCK", "run LOCK"])
        # Further locks must come first, and only these options can all be combined.
        form = generator.choice(["", "--shared", "--build 7", "LOCK-2", "LOCK-2 --any", "--permits 2 --limit 3"])
        options = [*SHARED_OPTIONS[1:7], *SHARED_OPTIONS[10:13], "--override hotfix", "--as NAME"]
        yield " ".join([command, form, *generator.sample(options, 4)])


def _fill(pair: Pair, template: str, number: int, generator: random.Random) -> str:
    """Creates what a command line refers to, and replaces its placeholders."""
    values = {"LOCK": f"cli/{number}", "HELD": f"cli/held-{number}", "NAME": f"holder-{number}"}
    values["REQUEST"] = f"{generator.getrandbits(128):032x}"
    owner = {"owner": "anna", "ttl_ms": 3_600_000}
    if "HELD" in template or "LEASE" in template:
        values["LEASE"] = pair.send(Request("POST", f"/v1/locks/{values['HELD']}", owner)).body["lease_id"]
    if "SESSION" in template:
        values["SESSION"] = pair.send(Request("POST", "/v1/sessions", owner)).body["session_id"]

    if re.search(r"(^|=\S+ )run ", template) and " -- " not in template:
        template += " -- true"
    return re.sub(r"\b[A-Z]+\b", lambda match: values.get(match[0], match[0]), template)


def _run(program: str, proxy: RecordingProxy, line: str) -> Fields:
    words = [program if word == "OARLOCK" else word for word in shlex.split(line)]
    environment = ENVIRONMENT | {"OARLOCK_ENDPOINTS": proxy.endpoint, "USER": "anna"}
    while "=" in words[0]:
        name, value = words.pop(0).split("=", 1)
        environment[name] = value

    proxy.requests.clear()
    done = subprocess.run([program, *words], env=environment, capture_output=True, timeout=TIMEOUT_S, check=False)

    requests: list[Fields] = []
    for request in map(_normalize, proxy.requests):
        # Reads and renewals run in the background, and may or may not start before the command
        # exits.
        is_background = request["method"] == "GET" or (request["path"].endswith("/renew") and words[0] != "renew")
        if is_background:
            continue
        # On a slow host, the CLI sends a request again before it has the response.
        if request not in requests:
            requests.append(request)
    return {"exit": done.returncode, "requests": requests}


def _normalize(request: Fields) -> Fields:
    """Removes process ids and the time that has passed, and exposes the id in the path."""
    request = json.loads(re.sub(r'(@[^"]*:)\d+', r"\1PID", json.dumps(request)), object_hook=_round_times)
    if match := re.search("[0-9a-f]{32}", request["path"]):
        request |= {"path": request["path"].replace(match[0], "ID"), "id": match[0]}
    return request


def _round_times(fields: Fields) -> Json:
    if "started_ms" in fields:
        fields["started_ms"] = "now"
    if fields.get("wait_ms", 0) > 1:
        fields["wait_ms"] = f"{round(fields['wait_ms'] / 60_000)} min"
    return fields
