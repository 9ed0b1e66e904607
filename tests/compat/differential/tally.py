"""Counts what the workload has covered, so that a run cannot pass without testing anything.

The requirements for the HTTP API come from the OpenAPI document of the release. Each operation must
have succeeded and been rejected, and each of its fields and parameters must have been part of a
successful request. Each field of an acquire must also have been part of a rejected one.
"""

import re
from collections import Counter

from messages import Fields, Json, Request, Response

#: Operations that describe or change nodes and not locks, so that two clusters respond differently.
OMITTED_PATHS = re.compile(r"/($|livez|readyz|metrics|openapi|page|v1/(backup|cluster|members))")
#: Fields that need an issuer with a TLS server.
OMITTED_FIELDS = {"POST /v1/issuers with ca"}

#: Operations that need no permission, so that only authentication can fail.
OPEN_OPERATIONS = ("GET /v1/whoami", "GET /v1/usage", "POST /v1/tokens/init")
ACQUIRES = ("POST /v1/locks", "POST /v1/locks/{name}")

#: The rejections that the workload must reach, apart from those of each operation.
REQUIRED_PROBLEMS = [
    *("lock-held", "wait-timeout", "frozen", "superseded", "waiter-removed", "deadlock", "permit-limit-differs"),
    *("tick-done", "tick-failed", "lease-gone", "lease-unknown", "lease-waiting", "lease-of-another-lock"),
    *("grant-shared", "session-gone", "session-unknown", "holder-unknown", "not-held", "held-in-other-mode"),
    *("token-stale", "token-unknown", "no-value", "freeze-unknown", "plan-unknown", "bad-request", "bad-name"),
    *("request-id-reused", "unauthenticated", "forbidden", "quota-exceeded", "last-admin"),
]


class Api:
    """The OpenAPI document of the release."""

    def __init__(self, document: Fields) -> None:
        self._document = document
        #: The names of all fields of all schemas.
        self.field_names = _property_names(document)
        #: The fields and parameters of each operation, such as `POST /v1/locks/{name}`.
        self.operations: dict[str, set[str]] = {}
        self._patterns: list[tuple[re.Pattern[str], str]] = []

        # `/v1/freezes/edit` must be tried before `/v1/freezes/{id}`.
        for path in sorted(document["paths"]):
            pattern = path.replace("{name}", ".+").replace("{id}", "[^/]+").replace("{file}", ".+")
            for method, operation in document["paths"][path].items():
                if method != "parameters" and not OMITTED_PATHS.match(path):
                    name = f"{method.upper()} {path}"
                    self.operations[name] = self._inputs(operation)
                    self._patterns.append((re.compile(f"{method.upper()} {pattern}"), name))

    def _inputs(self, operation: Fields) -> set[str]:
        names = {parameter["name"] for parameter in operation.get("parameters", []) if parameter["in"] != "path"}
        for content in operation.get("requestBody", {}).get("content", {}).values():
            schema = self._document["components"]["schemas"][content["schema"]["$ref"].split("/")[-1]]
            names |= set(schema.get("properties", {}))
        return names

    def operation_of(self, request: Request) -> str | None:
        line = f"{request.method} {request.path}"
        return next((name for pattern, name in self._patterns if pattern.fullmatch(line)), None)


def _property_names(value: Json) -> set[str]:
    if isinstance(value, list):
        return set().union(*map(_property_names, value))
    if isinstance(value, dict):
        return set(value.get("properties", {})).union(*map(_property_names, value.values()))
    return set()


class Tally:
    """The number of successes and rejections of each kind of request."""

    def __init__(self) -> None:
        self.successes = Counter[str]()
        self.rejections = Counter[str]()
        self.requests = 0

    def count(self, kind: str, is_success: bool) -> None:
        (self.successes if is_success else self.rejections)[kind] += 1

    def count_http(self, operation: str | None, request: Request, response: Response) -> None:
        if response.problem:
            self.count(response.problem, is_success=False)
        # A request that fails authentication has not reached the code of its operation.
        if operation is None or (response.status == 401 and operation not in OPEN_OPERATIONS):
            return

        fields = request.body if isinstance(request.body, dict) else {}
        kinds = [f"{operation} with {name}" for name in (*fields, *request.query, *request.headers)]
        for kind in (operation, f"{request.transport.value} request", *kinds):
            self.count(kind, response.is_success)

    def add(self, other: "Tally") -> None:
        self.successes += other.successes
        self.rejections += other.rejections
        self.requests += other.requests

    def gaps(self, api: Api, other_kinds: list[str]) -> list[str]:
        """Lists what is not covered. Each of `other_kinds` needs a success and a rejection."""
        must_succeed = [*api.operations, *other_kinds]
        must_be_rejected = [*must_succeed, *REQUIRED_PROBLEMS]
        for operation, names in api.operations.items():
            kinds = sorted({f"{operation} with {name}" for name in names} - OMITTED_FIELDS)
            must_succeed += kinds
            if operation in ACQUIRES:
                must_be_rejected += kinds

        gaps = [f"never succeeded: {kind}" for kind in must_succeed if not self.successes[kind]]
        return gaps + [f"never rejected: {kind}" for kind in must_be_rejected if not self.rejections[kind]]
