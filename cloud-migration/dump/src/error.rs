//! Errors of reading and writing dump files.

use std::fmt;
use std::io;

/// The section of a dump file in which an error was found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileSection {
    /// The magic bytes and the file header.
    Header,
    /// The block of rows with this zero-based number.
    Block(u64),
    /// The block index.
    Index,
    /// The footer and the tail.
    Footer,
}

impl fmt::Display for FileSection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header => f.write_str("header"),
            Self::Block(number) => write!(f, "block {number}"),
            Self::Index => f.write_str("index"),
            Self::Footer => f.write_str("footer"),
        }
    }
}

/// An error from [`DumpReader`](crate::DumpReader) or [`DumpWriter`](crate::DumpWriter).
#[derive(thiserror::Error, Debug)]
pub enum DumpError {
    /// A checksum or a structural check failed.
    #[error("dump file {file}, {section}, at byte {offset}: {reason}; the file is corrupt, use another copy")]
    Corrupt {
        /// The file's name.
        file: String,
        /// The corrupt section.
        section: FileSection,
        /// The byte offset of the start of the section.
        offset: u64,
        /// The check that failed.
        reason: String,
    },
    /// The file ends prematurely.
    #[error("dump file {file}, {section}, at byte {offset}: the file is truncated, use another copy")]
    Truncated {
        /// The file's name.
        file: String,
        /// The incomplete section.
        section: FileSection,
        /// The byte offset of the start of the section.
        offset: u64,
    },
    /// The file has a newer format version than this build supports.
    #[error(
        "dump file {file}: format {found} is newer than the supported format {supported}; upgrade flotilla"
    )]
    UnsupportedFormat {
        /// The file's name.
        file: String,
        /// The file's format version.
        found: u32,
        /// The latest format version that this build reads.
        supported: u32,
    },
    /// The header or a row passed to the writer violates the format's rules.
    #[error("dump file {file}: {reason}")]
    InvalidInput {
        /// The file's name.
        file: String,
        /// The violated rule.
        reason: String,
    },
    /// The underlying reader or writer failed.
    #[error("dump file {file}: {source}")]
    Io {
        /// The file's name.
        file: String,
        /// The I/O error.
        source: io::Error,
    },
}

impl DumpError {
    /// Returns whether the file's content is corrupt or truncated, as opposed to an I/O, version or usage
    /// error.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Truncated { .. })
    }
}
