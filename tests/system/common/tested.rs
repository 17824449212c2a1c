//! Chooses the program under test: the file that `OKAPIFS_TEST_PROGRAM` names, or else the one that
//! Cargo built with the tests. An optimized program can thus be tested by unoptimized tests.

use std::ffi::OsStr;
use std::ops::Deref;
use std::path::Path;
use std::sync::LazyLock;
use std::{env, fmt, fs};

use super::runner::skip;

const VARIABLE: &str = "OKAPIFS_TEST_PROGRAM";
const BUILT: &str = env!("CARGO_BIN_EXE_okapifs");

static GIVEN: LazyLock<Option<String>> = LazyLock::new(|| {
    let path = fs::canonicalize(env::var_os(VARIABLE)?);
    Some(path.unwrap_or_else(|error| panic!("{VARIABLE}: {error}")).display().to_string())
});

/// Skips the test unless the program is known to be a debug build.
pub(crate) fn need_marks() {
    if GIVEN.is_some() || !cfg!(debug_assertions) {
        skip("only the tests' own debug build can be killed at a mark");
    }
}

/// The program's absolute path, which tests use like a string constant.
pub(crate) struct TestedProgram;

impl Deref for TestedProgram {
    type Target = str;

    fn deref(&self) -> &str {
        GIVEN.as_deref().unwrap_or(BUILT)
    }
}

impl AsRef<OsStr> for TestedProgram {
    fn as_ref(&self) -> &OsStr {
        OsStr::new(&**self)
    }
}

impl AsRef<Path> for TestedProgram {
    fn as_ref(&self) -> &Path {
        Path::new(&**self)
    }
}

impl fmt::Display for TestedProgram {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self)
    }
}
