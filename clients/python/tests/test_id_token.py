"""JWTs as tokens, and the ID token of GitHub Actions. The conformance suite tests its fetches."""

from __future__ import annotations

import asyncio
import base64
from unittest import mock

from mock_node import problem
from test_credentials import WithFiles

from oarlock import Client, Refused, SettingsError, Unreachable, _id_token, _settings

#: A lifetime of one second, at a time that is unrelated to the local clock.
CLAIMS = base64.urlsafe_b64encode(b'{"iat":1000,"exp":1001}').decode().rstrip("=")
GITHUB = {
    "ACTIONS_ID_TOKEN_REQUEST_URL": "https://token.ci.example/token?v=2",
    "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "request-secret",
    "OARLOCK_AUDIENCE": "oarlock:a/b &c",
}


def jwt(number: int) -> str:
    return f"eyJhbGciOiJSUzI1NiJ9.{CLAIMS}.signature-{number}"


def read(token: str | None = None, **variables: str) -> _settings.Settings:
    return _settings.read_settings(None, token, None, None, None, False, variables)


class Settings(WithFiles):
    """JWTs and audiences in the settings."""

    def test_jwt_is_extracted_from_file(self) -> None:
        path = self.file("token", f"\ufeff# for CI\r\nTOKEN='{jwt(0)}'\r\n")
        self.assertEqual(read(OARLOCK_TOKEN_FILE=path).token, jwt(0))

    def test_jwt_in_wrong_place_is_not_quoted(self) -> None:
        for name in ("endpoints", "ca", "timeout", "proxy", "audience"):
            with self.subTest(name), self.assertRaises((SettingsError, TypeError)) as caught:
                Client(**{name: jwt(0)})
            self.assertNotIn("signature", repr(caught.exception))

    def test_unusable_audience_is_explained(self) -> None:
        for variables, advice in [
            ({"OARLOCK_AUDIENCE": "a"}, "works only in a GitHub Actions job"),
            ({"OARLOCK_AUDIENCE": "a", "GITHUB_ACTIONS": "true"}, "add `permissions: id-token"),
            ({**GITHUB, "OARLOCK_ACCESS_TOKEN": "a"}, "conflicts with a token"),
        ]:
            with self.assertRaisesRegex(SettingsError, advice):
                read(**variables)

    def test_token_argument_overrides_audience_variable(self) -> None:
        self.assertIsNone(read(jwt(0), **GITHUB).source.id_token)

    def test_no_proxy_exempts_token_service(self) -> None:
        for exempt, is_proxied in [("a, .CI.example", False), ("*", False), ("i.example", True)]:
            request = read(**GITHUB, HTTPS_PROXY="proxy:3128", no_proxy=exempt).source.id_token
            self.assertEqual(request.proxy is not None, is_proxied, exempt)


class Outages(WithFiles):
    """An issuer that is down, and a credential that is revoked."""

    def test_id_token_is_fetched_soon_after_long_issuer_outage(self) -> None:
        refresher = _id_token.IdTokenRefresher(mock.Mock(), mock.Mock())
        outage = [Unreachable("down")] * 1000 + [EOFError()]
        refresher._fetch = mock.AsyncMock(side_effect=outage)
        timers = mock.AsyncMock()
        with mock.patch.object(_id_token, "asyncio", timers), self.assertRaises(EOFError):
            asyncio.run(refresher._refresh(0))
        longest_backoff = max(call.args[0] for call in timers.sleep.call_args_list)
        self.assertLess(_id_token.FETCH_SECONDS_MAX + longest_backoff, 10)

    def test_jwt_in_rejection_is_masked(self) -> None:
        node = self.node(lambda _: problem("unauthenticated", 401, detail=f"{jwt(0)} is revoked"))
        with self.assertRaises(Refused) as caught:
            Client(node.endpoint).lock("a").acquire()
        self.assertEqual(caught.exception.problem["detail"], "[JWT] is revoked")
