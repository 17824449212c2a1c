//! A client that connects for a single task. It has nothing cached, and knows nothing about failed
//! servers, so it shows whether the cluster works now.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::checker::Checker;
use crate::cluster::Cluster;
use crate::programs::{READ_WRITE, ROOT, content, read_path};
use okapifs_client::Fs;
use okapifs_client::fs::Place;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::mutations::XattrMode;
use okapifs_runtime::sim::process::Process;
use okapifs_runtime::sim::run::now;

/// The last file's shards are too large for packs.
const FILE_BYTES: [usize; 4] = [3000, 20_000, 70_000, 1 << 20];
/// Together these attributes exceed the largest message between monitors.
const ATTRIBUTES: usize = 24;
const ATTRIBUTE_BYTES: usize = 60_000;
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct Visitor<'a>(pub(super) &'a Cluster);

impl Visitor<'_> {
    pub(super) async fn store_files(&self) {
        self.visit("write", "nothing has failed yet", async |fs| {
            for bytes in FILE_BYTES {
                store(fs, &format!("stored-{bytes}"), bytes).await?;
            }
            Ok(())
        })
        .await;
    }

    pub(super) async fn store_attributes(&self) {
        self.visit("write", "only one monitor is down", async |fs| {
            let value = content(1, 0..ATTRIBUTE_BYTES);
            for number in 0..ATTRIBUTES {
                let ino = store(fs, &format!("attribute-{number}"), 1).await?;
                fs.setxattr(ino, b"user.filler", &value, XattrMode::Set, false).await?;
            }
            fs.sync_all().await
        })
        .await;
    }

    /// Reads the stored files. `promise` says why that must succeed.
    pub(super) async fn read(&self, promise: &str) {
        self.visit("read", promise, async |fs| {
            for bytes in FILE_BYTES {
                let name = format!("stored-{bytes}");
                let read = read_path(Arc::clone(fs), Ino::ROOT, vec![name.clone()]).await?;
                if read.0 != content(bytes as u64, 0..bytes) {
                    Checker::Content.fail(format_args!("{name} has wrong bytes"));
                }
            }
            Ok(())
        })
        .await;
    }

    /// Writes and syncs a new file. `promise` says why that must succeed.
    pub(super) async fn write(&self, promise: &str) {
        let name = format!("written-{}", now());
        self.visit("write", promise, async |fs| store(fs, &name, FILE_BYTES[1]).await.map(drop))
            .await;
    }

    async fn visit(
        &self,
        verb: &str,
        promise: &str,
        task: impl AsyncFnOnce(&Arc<Fs>) -> Result<(), Errno>,
    ) {
        let host = self.0.host("mount-1");
        let process = Process::uncounted(&host.machine);
        let visit = Box::pin(async {
            let fs = timeout(PATIENCE, host.connect("/visitor")).await??;
            timeout(PATIENCE, task(&fs)).await??;
            fs.shutdown().await;
            anyhow::Ok(())
        });
        if let Err(error) = process.run(visit).await {
            Checker::Errors
                .fail(format_args!("{promise}, but a new client cannot {verb}: {error:#}"));
        }
        process.kill();
    }
}

async fn store(fs: &Arc<Fs>, name: &str, bytes: usize) -> Result<Ino, Errno> {
    let (attr, file) = fs.create(ROOT, Ino::ROOT, name.as_bytes(), 0o644, READ_WRITE).await?;
    fs.write(file, Place::At(0), content(bytes as u64, 0..bytes), false).await?;
    fs.fsync(file).await?;
    fs.release(file).await;
    Ok(attr.ino)
}
