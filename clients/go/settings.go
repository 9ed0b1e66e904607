package oarlock

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"log"
	"net"
	"os"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode"
)

// Options say where the cluster is and who asks. What is left out comes from the variables that the
// command line reads, too.
type Options struct {
	// Endpoints are some nodes as host:port. OARLOCK_ENDPOINTS separates them by commas or white
	// space. The default is the cluster of `oarlock dev`.
	Endpoints []string
	// Token is the access token: OARLOCK_ACCESS_TOKEN, or a file that OARLOCK_TOKEN_FILE names.
	Token string
	// CA is the authority of the nodes' certificates, and turns on TLS: OARLOCK_CA. It is the path
	// of a file in PEM or its text, as are Cert and Key.
	CA string
	// Cert and Key are a client certificate and its key: OARLOCK_CERT and OARLOCK_KEY.
	Cert, Key string
	// Insecure sends the token to other machines without TLS, for private networks:
	// OARLOCK_INSECURE.
	Insecure bool
	// Timeout bounds each call, not counting the wait that it asks for. The default is 15 s.
	Timeout time.Duration
	// ErrorLog receives warnings of failed renewals and lost locks. The default is the standard logger.
	ErrorLog *log.Logger
}

const (
	defaultEndpoints = "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420"
	defaultTimeout   = 15 * time.Second
	byteOrderMark    = '\ufeff'
)

var accessToken = regexp.MustCompile(`oarkey1-[0-9A-Za-z-]*`)

// settings are all that connections depend on.
type settings struct {
	endpoints []string
	// identity is the first one of the client.
	*identity
	// read returns the one that the files hold now.
	read func() (*identity, error)
	// tokenPath is the file of the access token, if it comes from one.
	tokenPath string
	insecure  bool
	// isLoopback says whether an address is of this machine.
	isLoopback func(net.IP) bool
	// lookUp returns the addresses of a name.
	lookUp func(ctx context.Context, host string) ([]string, error)
}

// wouldLeak says whether an unencrypted connection to another machine would give the token away.
func (s *settings) wouldLeak(as *identity) bool {
	return as.token != "" && as.tls == nil && !s.insecure
}

// readSettings returns the settings that the options and variables describe, or says what is wrong.
func readSettings(options Options, variable func(string) string) (*settings, error) {
	chosen := func(option, name string) string {
		if text := clean(option); text != "" {
			return text
		}
		return clean(variable(name))
	}
	given := options.Endpoints
	if len(given) == 0 {
		given = []string{clean(variable("OARLOCK_ENDPOINTS"))}
		if given[0] == "" {
			given[0] = defaultEndpoints
		}
	}
	texts := split(given...)
	if len(texts) == 0 {
		return nil, explain(ErrSettings, "Endpoints is empty; name a node as host:port")
	}
	ca := chosen(options.CA, "OARLOCK_CA")
	cert, key := chosen(options.Cert, "OARLOCK_CERT"), chosen(options.Key, "OARLOCK_KEY")
	if (cert == "") != (key == "") {
		return nil, explain(ErrSettings, "a client certificate needs both: Cert and Key")
	}
	found := &settings{isLoopback: net.IP.IsLoopback, lookUp: net.DefaultResolver.LookupHost}
	overTLS := cert != ""
	for _, text := range texts {
		address, err := endpoint(text)
		if err != nil {
			return nil, err
		}
		overTLS = overTLS || strings.HasPrefix(strings.ToLower(text), "https://")
		if !contains(found.endpoints, address) {
			found.endpoints = append(found.endpoints, address)
		}
	}
	if ca == "" && overTLS {
		return nil, explain(ErrSettings, "name the authority of the nodes' certificates: CA, or OARLOCK_CA")
	}
	tokenText, tokenPath := options.Token, ""
	if clean(tokenText) == "" {
		tokenText, tokenPath = variable("OARLOCK_ACCESS_TOKEN"), clean(variable("OARLOCK_TOKEN_FILE"))
	}
	found.tokenPath = tokenPath
	found.read = func() (*identity, error) { return readIdentity(tokenText, tokenPath, ca, cert, key) }
	var err error
	if found.identity, err = found.read(); err != nil {
		return nil, err
	}
	insecure, isKnown := truth(variable("OARLOCK_INSECURE"))
	if found.token != "" && !options.Insecure && !isKnown {
		return nil, explain(ErrSettings, "OARLOCK_INSECURE is true or false, not %q", variable("OARLOCK_INSECURE"))
	}
	found.insecure = options.Insecure || insecure
	return found, nil
}

// truth reads a switch as the command line does.
func truth(text string) (value, isKnown bool) {
	switch strings.ToLower(clean(text)) {
	case "true", "1", "yes", "on", "t", "y":
		return true, true
	case "", "n", "no", "f", "false", "off", "0":
		return false, true
	}
	return false, false
}

// clean returns the value that a person meant: editors, shells and CI systems add byte order marks,
// line ends, spaces and quotes that their users do not see.
func clean(text string) string {
	text = trim(text)
	if len(text) >= 2 && text[0] == text[len(text)-1] && (text[0] == '"' || text[0] == '\'') {
		text = trim(text[1 : len(text)-1])
	}
	return text
}

func trim(text string) string {
	return strings.TrimFunc(text, func(char rune) bool {
		return unicode.IsSpace(char) || char == byteOrderMark
	})
}

// split returns the entries of lists, which may be quoted as a whole or one by one.
func split(lists ...string) []string {
	isBetween := func(char rune) bool { return char == ',' || unicode.IsSpace(char) }
	var parts []string
	for _, part := range strings.FieldsFunc(strings.Join(lists, ","), isBetween) {
		if part = strings.Trim(part, "\ufeff\"'"); part != "" {
			parts = append(parts, part)
		}
	}
	return parts
}

func contains(all []string, one string) bool {
	for _, text := range all {
		if text == one {
			return true
		}
	}
	return false
}

// endpoint returns the address of a node as host:port.
func endpoint(text string) (string, error) {
	address := text
	for _, scheme := range []string{"https://", "http://"} {
		if strings.HasPrefix(strings.ToLower(address), scheme) {
			address = address[len(scheme):]
		}
	}
	host, port, err := net.SplitHostPort(strings.TrimRight(address, "/"))
	number, notNumber := strconv.ParseUint(port, 10, 16)
	if err != nil || notNumber != nil || number == 0 || host == "" || strings.ContainsAny(host, "/?#@") {
		// A user name and a password may stand before the address.
		shown := text[strings.LastIndex(text, "@")+1:]
		return "", explain(ErrSettings,
			"`%s` is no endpoint; write host:port without a path or user, such as 127.0.0.1:7400", shown)
	}
	return net.JoinHostPort(host, port), nil
}

// readToken returns the token in a text, or in a file if one is named.
func readToken(text, path string) (string, error) {
	source := "Token, or OARLOCK_ACCESS_TOKEN,"
	if path != "" {
		content, err := readText(path)
		if err != nil {
			return "", err
		}
		// It may be empty: the cluster may have no tokens yet.
		text, source = content, "the file "+path
	}
	// A file may have other lines and quotes of any kind around the token.
	token := clean(text)
	for i, found := range accessToken.FindAllString(text, -1) {
		if i > 0 && found != token {
			return "", notOneToken(source)
		}
		token = found
	}
	for _, char := range token {
		if char < '!' || char > '~' {
			return "", notOneToken(source)
		}
	}
	return token, nil
}

func notOneToken(source string) error {
	return explain(ErrSettings, "%s is not one access token: that is one word, `oarkey1-…`", source)
}

// readText returns the plain characters of a file, or the text itself if it stands in place of the
// path. UTF-16 puts a zero byte beside each character.
func readText(path string) (string, error) {
	if strings.Contains(path, pemMarker) {
		return path, nil
	}
	if accessToken.MatchString(path) {
		return "", explain(ErrSettings, "OARLOCK_TOKEN_FILE names a file; put a token into OARLOCK_ACCESS_TOKEN")
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return "", explain(ErrSettings, "%v", err)
	}
	data = bytes.ReplaceAll(data, []byte{0}, nil)
	for _, mark := range []string{"\xff\xfe", "\xfe\xff"} {
		data = bytes.TrimPrefix(data, []byte(mark))
	}
	return string(data), nil
}

func readTLS(ca, cert, key string) (*tls.Config, error) {
	config := &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS13}
	text, err := readText(ca)
	if err != nil {
		return nil, err
	}
	if !config.RootCAs.AppendCertsFromPEM(cleanPEM(text)) {
		return nil, explain(ErrSettings, "%s holds no certificate in PEM", shownPath(ca))
	}
	if cert == "" {
		return config, nil
	}
	certText, err := readText(cert)
	if err != nil {
		return nil, err
	}
	keyText, err := readText(key)
	if err != nil {
		return nil, err
	}
	if strings.Contains(keyText, "ENCRYPTED") {
		return nil, explain(ErrSettings, "%s is encrypted, and a client asks for no password; "+
			"save it without one: openssl pkey -in OLD -out NEW", shownPath(key))
	}
	pair, err := tls.X509KeyPair(cleanPEM(certText), cleanPEM(keyText))
	if err != nil {
		return nil, explain(ErrSettings, "%s and %s are no certificate and key: %v", shownPath(cert), shownPath(key), err)
	}
	// Always sends it: a node says what is wrong with a certificate, and would otherwise see a client
	// without one.
	config.Certificates = []tls.Certificate{pair}
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	return config, nil
}

// shownPath returns what an error may quote: never the text of a key.
func shownPath(path string) string {
	if strings.Contains(path, pemMarker) {
		return "the text"
	}
	return path
}
