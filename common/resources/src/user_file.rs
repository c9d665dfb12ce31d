//! Finds and reads the files that people name and save, whichever editor or shell they use.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The size limit of a small file. A bundle of all public CAs is a quarter of this.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// Returns the text of `input` as UTF-8 without a byte order mark. Input without a mark passes unchanged.
pub fn decode<R: Read>(input: R) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// Reads a small file through [`decode`], for a format that tolerates other bytes than UTF-8 in comments.
///
/// # Errors
/// Fails if the file cannot be read or exceeds 1 MiB. The error does not name the file.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    decode(File::open(path)?).take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > TEXT_BYTES_MAX {
        return Err(io::Error::new(ErrorKind::FileTooLarge, "it is larger than 1 MiB"));
    }
    Ok(bytes)
}

/// Reads a small text file through [`decode`].
///
/// # Errors
/// Fails if the file cannot be read, exceeds 1 MiB or is in another encoding. The error names neither the
/// file nor any of its contents.
pub fn read_text(path: &Path) -> io::Result<String> {
    String::from_utf8(read_bytes(path)?).ok().filter(|text| !text.contains('\0')).ok_or_else(|| {
        let problem = "it is neither UTF-8 nor UTF-16 with a byte order mark; save it as UTF-8 text";
        io::Error::new(ErrorKind::InvalidData, problem)
    })
}

/// Replaces a leading `~` by the home directory, which a shell does not do in a file, in quotes or after `=`.
///
/// # Errors
/// Fails if `path` starts with `~NAME/` or `$NAME/`, or with `~` while the home directory is unknown.
pub fn expand_home(path: &Path) -> io::Result<PathBuf> {
    let invalid = |problem| io::Error::new(ErrorKind::InvalidInput, problem);
    match path.strip_prefix("~") {
        Ok(rest) => std::env::home_dir()
            .filter(|home| home.is_absolute())
            .map(|home| home.components().chain(rest.components()).collect())
            .ok_or_else(|| invalid("~ has no meaning without a home directory; write the full path")),
        Err(_) if path.to_string_lossy().starts_with(['~', '$']) && path.iter().count() > 1 => {
            Err(invalid("only a shell expands ~NAME or $NAME; write the full path, or start it with ./"))
        }
        Err(_) => Ok(path.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_the_same_in_every_marked_encoding_and_others_are_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).unwrap();
            read_text(file.path()).map_err(|error| error.kind())
        };
        let marked: [&[u8]; 3] = [b"\xef\xbb\xbfa\xc3\xa9", b"\xff\xfea\0\xe9\0", b"\xfe\xff\0a\0\xe9"];
        for bytes in marked {
            assert_eq!(read(bytes).as_deref(), Ok("a\u{e9}"));
        }
        assert_eq!(read(b"a\xe9"), Err(ErrorKind::InvalidData));
        assert_eq!(read(b"a\0b\0"), Err(ErrorKind::InvalidData));
        assert_eq!(read(&vec![b'a'; (1 << 20) + 1]), Err(ErrorKind::FileTooLarge));
    }

    #[test]
    fn only_a_leading_tilde_is_the_home_directory() {
        let expand = |path: &str| expand_home(Path::new(path)).ok();
        let home = std::env::home_dir().unwrap();
        assert_eq!(expand("~/a/b"), Some(home.join("a/b")));
        assert_eq!(expand("~"), Some(home));
        assert_eq!([expand("~ada/a"), expand("$HOME/a")], [None, None]);
        for path in ["./~/a", "/a/~", "~lock.tsv", "-", ""] {
            assert_eq!(expand(path), Some(PathBuf::from(path)));
        }
    }
}
