package validate

import (
	"fmt"
	"strings"
	"unicode"
)

const (
	nonJoiner     = '\u200c'
	joiner        = '\u200d'
	emojiSelector = '\ufe0f'
)

// invisibleRanges has the characters that are invisible, or look like an ordinary space.
var invisibleRanges = []struct{ first, last rune }{
	{0xa0, 0xa0}, {0xad, 0xad}, {0x34f, 0x34f}, {0x61c, 0x61c}, {0x115f, 0x1160}, {0x1680, 0x1680},
	{0x17b4, 0x17b5}, {0x180b, 0x180f}, {0x2000, 0x200f}, {0x2028, 0x202f}, {0x205f, 0x206f},
	{0x2800, 0x2800}, {0x3000, 0x3000}, {0x3164, 0x3164}, {0xfe00, 0xfe0f}, {0xfeff, 0xfeff},
	{0xffa0, 0xffa0}, {0xfff0, 0xfffb}, {0x1bca0, 0x1bca3}, {0x1d173, 0x1d17a}, {0xe0000, 0xe0fff},
}

// composingLetters maps a combining accent to the ASCII letters with which NFC makes it one
// character. The standard library has no Unicode normalization, so this covers the common case, the
// file names of macOS in the Latin script. Only a node detects other names that are not in NFC.
var composingLetters = map[rune]string{
	0x300: "AEINOUWYaeinouwy",
	0x301: "ACEGIKLMNOPRSUWYZacegiklmnoprsuwyz",
	0x302: "ACEGHIJOSUWYZaceghijosuwyz",
	0x303: "AEINOUVYaeinouvy",
	0x304: "AEGIOUYaegiouy",
	0x306: "AEGIOUaegiou",
	0x307: "ABCDEFGHIMNOPRSTWXYZabcdefghmnoprstwxyz",
	0x308: "AEHIOUWXYaehiotuwxy",
	0x309: "AEIOUYaeiouy",
	0x30a: "AUauwy",
	0x30b: "OUou",
	0x30c: "ACDEGHIKLNORSTUZacdeghijklnorstuz",
	0x30f: "AEIORUaeioru",
	0x311: "AEIORUaeioru",
	0x31b: "OUou",
	0x323: "ABDEHIKLMNORSTUVWYZabdehiklmnorstuvwyz",
	0x324: "Uu",
	0x325: "Aa",
	0x326: "STst",
	0x327: "CDEGHKLNRSTcdeghklnrst",
	0x328: "AEIOUaeiou",
	0x32d: "DELNTUdelntu",
	0x32e: "Hh",
	0x330: "EIUeiu",
	0x331: "BDKLNRTZbdhklnrtz",
}

// lookAlikeFlaw describes why a reader could mistake a name for another one, or returns "".
func lookAlikeFlaw(name string) string {
	// With slashes around the name, each of its characters has two neighbors.
	characters := []rune("/" + name + "/")
	for i := 1; i < len(characters)-1; i++ {
		before, character, after := characters[i-1], characters[i], characters[i+1]
		switch {
		case character == ' ' && (before == '/' || after == '/'):
			return "must not have a space at the start or end of a segment"
		case character <= unicode.MaxASCII:
			continue
		case isInvisible(character) && !mayAffectRendering(before, character, after):
			return fmt.Sprintf("must not contain the invisible character %U", character)
		case strings.ContainsRune(composingLetters[character], before):
			return "must be in Unicode normalization form NFC"
		}
	}
	return ""
}

func isInvisible(character rune) bool {
	for _, invisible := range invisibleRanges {
		if invisible.first <= character && character <= invisible.last {
			return true
		}
	}
	return false
}

// mayAffectRendering reports whether an invisible character may change the look of an emoji or a
// script next to it. Nodes accept it if it does, and only a node decides those cases.
func mayAffectRendering(before, character, after rune) bool {
	isModifier := character == nonJoiner || character == joiner || character == emojiSelector
	return isModifier && (before > unicode.MaxASCII || after > unicode.MaxASCII)
}
