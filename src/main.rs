//! The entry point of the `okapifs` binary. The implementation is in [`okapifs_cli`].

use std::process::ExitCode;

use okapifs_runtime::system::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    Allocator::refuse_huge_pages();
    okapifs_cli::main()
}
