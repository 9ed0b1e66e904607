package oarlock

import (
	"encoding/pem"
	"regexp"
	"strings"
	"unicode"
)

// pemMarker starts a PEM section. It distinguishes inline PEM from a file path in a setting.
const pemMarker = "-----BEGIN "

var (
	pemSection    = regexp.MustCompile(`(?s)-----BEGIN ([^-]+)-----(.*?)-----END ([^-]+)-----`)
	pemWrittenEnd = regexp.MustCompile(`\\+[nr]`)
)

// cleanPEM extracts the PEM sections of a text, and reformats them for the standard library.
// Editors, JSON secrets and CI variables alter line endings, sometimes into the two characters
// `\n`.
func cleanPEM(text string) []byte {
	var clean strings.Builder
	for _, section := range pemSection.FindAllStringSubmatch(pemWrittenEnd.ReplaceAllString(text, "\n"), -1) {
		label, content, end := section[1], section[2], section[3]
		if label != end {
			continue
		}
		content = strings.Map(func(char rune) rune {
			if unicode.IsSpace(char) || char == byteOrderMark {
				return -1
			}
			return char
		}, content)
		block, _ := pem.Decode([]byte(pemMarker + label + "-----\n" + content + "\n-----END " + label + "-----\n"))
		if block != nil {
			clean.Write(pem.EncodeToMemory(block))
		}
	}
	return []byte(clean.String())
}
