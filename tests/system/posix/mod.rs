//! POSIX conformance tests: a mount must behave like a local filesystem.
//!
//! [`suites`] runs two third-party suites that were written for this purpose. [`one_file`],
//! [`content`], [`names`] and [`rights`] cover the cases that those suites omit, and [`hosting`]
//! covers what file servers and container engines need. Each test has its own cluster.

pub(crate) mod calls;
mod content;
mod hosting;
mod names;
mod one_file;
mod rights;
pub(crate) mod suites;

use crate::common::runner::tests;

tests![
    suites::pjdfstest_finds_nothing,
    suites::fsx_on_one_mount,
    suites::fsx_on_two_mounts,
    one_file::one_file_on_one_mount,
    one_file::one_file_on_two_mounts,
    content::content,
    content::synced_writes_survive_a_power_cut: Quick,
    names::names,
    names::a_big_directory,
    rights::rights,
    hosting::a_file_handle_works_on_every_mount,
    hosting::the_guards_know_the_name_of_a_file_that_is_found_by_handle,
    hosting::a_sqlite_index_that_is_found_by_handle_admits_one_client,
    hosting::overlayfs_has_its_upper_directory_on_a_mount,
    hosting::an_idmapped_mount_shifts_owners,
];
