//! Decodes the files that people write: manifests, workloads, configuration and tokens.
//!
//! Invariant: the text is the same whichever Unicode encoding, byte order marks and line endings the editor chose.
//! Errors never quote the file, which may hold secrets.

use std::io::{self, Read};

/// The byte order mark (BOM).
pub(crate) const BOM: char = '\u{feff}';
/// Ctrl-Z, with which some Windows tools end a file.
const END_OF_FILE_MARK: char = '\u{1a}';

/// An error from decoding a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The line with this number has bytes outside a comment that are not UTF-8.
    #[error("line {0} is not UTF-8 text; save the file as UTF-8")]
    NotUtf8(usize),
    /// The file starts like UTF-16 or UTF-32, with the given number of bits, but is not.
    #[error("the file is incomplete or damaged UTF-{0} text; save it as UTF-8")]
    Damaged(u8),
    /// The line with this number has a NUL character.
    #[error("line {0} has a NUL byte: the file is not text, or it mixes UTF-8 and UTF-16")]
    Nul(usize),
}

/// Reads at most `max_bytes` from `reader`, and decodes them with [`decode`].
///
/// # Errors
/// Returns the reader's error, or [`io::ErrorKind::InvalidData`] if the input is too large or is not text.
pub fn read(reader: impl Read, max_bytes: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    reader.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let message = format!("the input is larger than {max_bytes} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Decodes UTF-8, UTF-16 or UTF-32 into text with LF line endings and no byte order marks.
///
/// Bytes that are not UTF-8, such as Latin-1 letters, become U+FFFD if a `#` starts a comment before them. Elsewhere
/// they are an error, because replacing them would change a value.
///
/// # Errors
/// Returns [`TextError`] if `bytes` is not text.
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    // Without a byte order mark, the zeros of the first character, which is ASCII, show the encoding (YAML 1.2, 5.2).
    let mut text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [1..=0x7f, 0, 0, 0, ..] => decode_utf32(bytes, u32::from_le_bytes)?,
        [0, 0, 0xfe, 0xff, ..] | [0, 0, 0, 1..=0x7f, ..] => decode_utf32(bytes, u32::from_be_bytes)?,
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };
    if text.contains('\r') {
        text = text.replace("\r\n", "\n").replace('\r', "\n");
    }
    if text.contains(BOM) {
        // Concatenating files leaves their marks at the starts of lines.
        text = text.split_inclusive('\n').map(|line| line.trim_start_matches(BOM)).collect();
    }
    text.truncate(text.trim_end_matches(END_OF_FILE_MARK).len());
    match text.split_once('\0') {
        Some((before, _)) => Err(TextError::Nul(before.matches('\n').count() + 1)),
        None => Ok(text),
    }
}

fn decode_utf8(bytes: &[u8]) -> Result<String, TextError> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Ok(text.to_owned());
    }
    for (number, line) in (1..).zip(bytes.split(|byte| *byte == b'\n')) {
        for part in line.split(|byte| *byte == b'\r') {
            let Some(chunk) = part.utf8_chunks().next().filter(|chunk| !chunk.invalid().is_empty()) else { continue };
            let before = chunk.valid().trim_start_matches(BOM);
            if !(before.starts_with('#') || before.contains(" #") || before.contains("\t#")) {
                return Err(TextError::NotUtf8(number));
            }
        }
    }
    Ok(String::from_utf8_lossy(bytes).into_owned())
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let (units, []) = bytes.as_chunks::<2>() else { return Err(TextError::Damaged(16)) };
    char::decode_utf16(units.iter().copied().map(unit)).collect::<Result<_, _>>().map_err(|_| TextError::Damaged(16))
}

fn decode_utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> Result<String, TextError> {
    let (units, []) = bytes.as_chunks::<4>() else { return Err(TextError::Damaged(32)) };
    units.iter().copied().map(unit).map(char::from_u32).collect::<Option<_>>().ok_or(TextError::Damaged(32))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encodings(text: &str) -> [Vec<u8>; 5] {
        [
            text.as_bytes().to_vec(),
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
        ]
    }

    #[test]
    fn removes_marks_of_concatenated_files_but_not_inside_values() {
        let text = "\u{feff}\u{feff}a: 1\r\n---\r\n\u{feff}b: \"\u{feff}\"\r\n\u{1a}";
        assert_eq!(decode(text.as_bytes()).unwrap(), "a: 1\n---\nb: \"\u{feff}\"\n");
    }

    #[test]
    fn latin1_is_accepted_only_in_comments() {
        assert_eq!(decode(b"#\xfcber\na: 1 # Stra\xdfe\n").unwrap(), "#\u{fffd}ber\na: 1 # Stra\u{fffd}e\n");
        assert_eq!(decode(b"# a\npassword: gr\xfcn # b\n"), Err(TextError::NotUtf8(2)));
        assert_eq!(decode(b"url: a#\xfc\n"), Err(TextError::NotUtf8(1)));
        assert_eq!(decode(b"# a\rb: \xfc\r"), Err(TextError::NotUtf8(1)));
    }

    #[test]
    fn rejects_damaged_binary_and_oversized_input() {
        assert_eq!(decode(b"\xff\xfea\0b"), Err(TextError::Damaged(16)));
        assert_eq!(decode(b"\xff\xfe\x01\xd8"), Err(TextError::Damaged(16)));
        assert_eq!(decode(b"\0\0\xfe\xff\xff\0\0\0"), Err(TextError::Damaged(32)));
        assert_eq!(decode(b"a: 1\nb\0:\0"), Err(TextError::Nul(2)));
        assert_eq!(read(&b"abc"[..], 3).unwrap(), "abc");
        assert_eq!(read(&b"abcd"[..], 3).unwrap_err().to_string(), "the input is larger than 3 bytes");
    }

    proptest! {
        #[test]
        fn text_is_independent_of_encoding(
            lines in prop::collection::vec("[a-z#]\\PC{0,12}", 1..5),
            ending in prop::sample::select(vec!["\n", "\r\n", "\r"]),
            mark in prop::sample::select(vec!["", "\u{feff}"]),
        ) {
            for bytes in encodings(&format!("{mark}{}", lines.join(ending))) {
                prop_assert_eq!(decode(&bytes), Ok(lines.join("\n")));
            }
        }

        #[test]
        fn any_bytes_give_clean_text_or_an_error(
            bytes in prop::collection::vec(prop::sample::select(b"\0\n\r #a\x1a\xbb\xbf\xd8\xef\xfe\xff".to_vec()), 0..12),
        ) {
            if let Ok(text) = decode(&bytes) {
                prop_assert!(!text.contains(['\0', '\r']) && !text.starts_with(BOM));
            }
        }
    }
}
