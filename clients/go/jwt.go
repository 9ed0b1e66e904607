package oarlock

import "regexp"

// jwtPattern matches a JSON Web Token: three base64url segments, of which the first encodes a JSON
// object at least as long as {"alg":"none"}.
const jwtPattern = `e(?:yJ|yA|wo|w0)[\w-]{16,}\.[\w-]*\.[\w-]*`

var jwt = regexp.MustCompile(jwtPattern)

// maskJWTs replaces each JWT in a message, which may quote one that was passed in the wrong place.
func maskJWTs(text string) string { return jwt.ReplaceAllLiteralString(text, "[JWT]") }
