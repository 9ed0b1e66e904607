package oarlock

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"time"
)

const (
	// A GitHub Actions job with `permissions: id-token: write` has these variables.
	githubURLVariable   = "ACTIONS_ID_TOKEN_REQUEST_URL"
	githubTokenVariable = "ACTIONS_ID_TOKEN_REQUEST_TOKEN"
	// idTokenFetchMax is the timeout of one request, from dialing to the end of the response.
	idTokenFetchMax = 5 * time.Second
	idTokenBytesMax = 64 << 10
	// idTokenLifetimeDefault is assumed for a token without exp or iat.
	idTokenLifetimeDefault = time.Minute
	// idTokenLifetimeMax caps the lifetime that a token claims.
	idTokenLifetimeMax = 2 * time.Hour
)

var jwtSegments = regexp.MustCompile(`^[\w-]+\.([\w-]+)\.[\w-]*$`)

// idToken is a JWT that GitHub Actions has just issued.
type idToken struct {
	value string
	// lifetime is exp - iat, so that the local wall clock does not matter.
	lifetime time.Duration
}

// idTokenRequest is the request with which a GitHub Actions job gets an ID token for one audience.
// Its errors quote neither the URL, the request token nor the response.
type idTokenRequest struct {
	url, token string
}

func newIDTokenRequest(audience string, variable func(string) string) (*idTokenRequest, error) {
	address, token := clean(variable(githubURLVariable)), clean(variable(githubTokenVariable))
	isMissing := address == "" || token == ""
	switch {
	case accessToken.MatchString(audience):
		return nil, errorf(ErrSettings, "the audience is a token; expected the name from `oarlock tokens create --audience`")
	case isMissing && variable("GITHUB_ACTIONS") != "":
		return nil, idTokenError(ErrSettings, githubURLVariable+" or "+githubTokenVariable+" is not set; add "+
			"`permissions: id-token: write` to the job (pull requests from forks never get it)")
	case isMissing:
		return nil, errorf(ErrSettings, "an audience (OARLOCK_AUDIENCE) works only in a GitHub Actions job with "+
			"`permissions: id-token: write`, which sets %s and %s; elsewhere, pass the JWT in "+
			"OARLOCK_ACCESS_TOKEN or OARLOCK_TOKEN_FILE", githubURLVariable, githubTokenVariable)
	}
	parsed, err := url.Parse(address)
	isValid := err == nil && parsed.Host != "" && (parsed.Scheme == "http" || parsed.Scheme == "https")
	if !isValid || strings.IndexFunc(token, func(char rune) bool { return char < ' ' || char > '~' }) >= 0 {
		return nil, errorf(ErrSettings, "%s or %s has an invalid value", githubURLVariable, githubTokenVariable)
	}
	if parsed.RawQuery != "" {
		parsed.RawQuery += "&"
	}
	parsed.RawQuery += "audience=" + strings.ReplaceAll(url.QueryEscape(audience), "+", "%20")
	return &idTokenRequest{parsed.String(), token}, nil
}

// send fetches a token. The error matches ErrSettings if a retry is unlikely to help, and
// ErrUnreachable otherwise.
func (r *idTokenRequest) send(ctx context.Context) (idToken, error) {
	status, body, err := r.exchange(ctx)
	statusText := fmt.Sprintf("status %d", status)
	switch {
	case errors.Is(err, context.DeadlineExceeded):
		return idToken{}, idTokenError(ErrUnreachable, fmt.Sprintf("no response within %v", idTokenFetchMax))
	case err != nil:
		return idToken{}, idTokenError(ErrUnreachable, err.Error())
	case status < 300:
		return parseIDToken(body)
	case status < 400:
		return idToken{}, idTokenError(ErrSettings, statusText+"; redirects are not followed")
	case status == http.StatusUnauthorized || status == http.StatusForbidden:
		return idToken{}, idTokenError(ErrSettings,
			statusText+"; check that the job is still running, and has `permissions: id-token: write`")
	case status == http.StatusRequestTimeout || status == http.StatusTooManyRequests || status >= 500:
		return idToken{}, idTokenError(ErrUnreachable, statusText)
	}
	return idToken{}, idTokenError(ErrSettings, statusText)
}

func (r *idTokenRequest) exchange(ctx context.Context) (status int, body []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, idTokenFetchMax)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, r.url, nil)
	if err != nil {
		return 0, nil, errors.New(githubURLVariable + " has an invalid value")
	}
	request.Header.Set("Authorization", "Bearer "+r.token)
	request.Header.Set("Accept", "application/json")
	request.Header.Set("User-Agent", "oarlock-go")
	// Unlike an http.Client, a transport follows no redirects, and its errors omit the URL.
	transport := &http.Transport{DisableKeepAlives: true}
	if request.URL.Scheme == "https" {
		transport.Proxy = http.ProxyFromEnvironment
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return 0, nil, err
	}
	defer response.Body.Close()
	if response.StatusCode >= 300 {
		return response.StatusCode, nil, nil
	}
	body, err = io.ReadAll(io.LimitReader(response.Body, idTokenBytesMax+1))
	if len(body) > idTokenBytesMax {
		err = fmt.Errorf("response exceeds %d bytes", idTokenBytesMax)
	}
	return response.StatusCode, body, err
}

func parseIDToken(body []byte) (idToken, error) {
	var response struct{ Value string }
	// A response that is not JSON has no value, which is reported below.
	_ = json.Unmarshal([]byte(trim(string(body))), &response)
	segments := jwtSegments.FindStringSubmatch(trim(response.Value))
	if segments == nil {
		return idToken{}, idTokenError(ErrUnreachable, "the response contains no JWT")
	}
	payload, err := base64.RawURLEncoding.DecodeString(segments[1])
	var claims map[string]any
	if err != nil || json.Unmarshal(payload, &claims) != nil {
		return idToken{}, idTokenError(ErrUnreachable, "the response contains no JWT")
	}
	expires, hasExpiry := claims["exp"].(float64)
	issued, hasIssue := claims["iat"].(float64)
	if !hasExpiry || !hasIssue || expires < issued {
		return idToken{segments[0], idTokenLifetimeDefault}, nil
	}
	seconds := math.Min(expires-issued, idTokenLifetimeMax.Seconds())
	return idToken{segments[0], time.Duration(seconds * float64(time.Second))}, nil
}

func idTokenError(kind error, why string) error {
	return errorf(kind, "cannot get an ID token from GitHub Actions: %s", why)
}
