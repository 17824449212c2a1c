//! The filesystems that mirrors are tested on, and what each is expected to lose.
//!
//! The expectations are written by hand, so that they test the probe too. docs/backups.md has the
//! same table.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;

use crate::common::cluster::{Cluster, OKAPIFS, success};
use crate::common::runner::skip;
use crate::common::tools::need;

/// Its scripts run in a directory with the loop device `$DEV`, the mountpoint `at`, and `back` for
/// the disk behind a share.
#[derive(Clone, Copy)]
pub(super) struct Filesystem {
    pub(super) name: &'static str,
    /// Succeeds if this machine can mount it.
    needs: &'static str,
    pub(super) mib: u64,
    make: &'static str,
    mount: &'static str,
    unmount: &'static str,
    end: &'static str,
    /// The end of the sentence "the destination keeps no …".
    pub(super) lacks: &'static str,
    /// The losses of a tree that has one of everything.
    pub(super) loses: &'static str,
    /// The flags with which rsync finds no difference.
    pub(super) rsync: &'static str,
}

const WHOLE: Filesystem = Filesystem {
    name: "ext4",
    needs: "command -v mkfs.ext4",
    mib: 64,
    make: "mkfs.ext4 $DEV",
    mount: "mount -i -t $NAME $DEV at",
    unmount: "umount at",
    end: "",
    lacks: "",
    loses: "",
    rsync: "-aHAX --modify-window=-1",
};
const FAT: Filesystem = Filesystem {
    name: "exfat",
    needs: "command -v mkfs.exfat && has exfat",
    make: "mkfs.exfat $DEV",
    mount: "mount -i -t exfat -o umask=077 $DEV at",
    lacks: "owners, modes, ACLs, extended attributes, hard links, symbolic links, special files or holes",
    loses: "owner mode ACL extended holes hard symbolic",
    rsync: "-r",
    ..WHOLE
};
const SSHFS: Filesystem = Filesystem {
    name: "sshfs",
    needs: "command -v sshfs && test -x /usr/lib/openssh/sftp-server",
    make: "back; echo 'exec /usr/lib/openssh/sftp-server' > ssh",
    mount: "sshfs -o \"ssh_command=sh $PWD/ssh\" localhost:$PWD/back at > log 2>&1",
    lacks: "ACLs, extended attributes, special files or holes",
    loses: "owner mode ACL extended time holes symbolic",
    rsync: "-rltJ",
    ..WHOLE
};
const NFS: Filesystem = Filesystem {
    name: "nfs3",
    needs: "grep -vx 0 /proc/fs/nfsd/threads",
    make: "back; exportfs -o rw,fsid=$PORT,no_subtree_check,no_root_squash 127.0.0.1:$PWD/back",
    mount: "mount -t nfs -o vers=3,nolock 127.0.0.1:$PWD/back at",
    end: "exportfs -u 127.0.0.1:$PWD/back",
    lacks: "extended attributes",
    loses: "extended",
    rsync: "-aHA",
    ..WHOLE
};

pub(super) const FILESYSTEMS: [Filesystem; 14] = [
    WHOLE,
    Filesystem {
        name: "xfs",
        needs: "command -v mkfs.xfs && has xfs",
        mib: 320,
        make: "mkfs.xfs $DEV",
        rsync: "-aHAX --modify-window=-1 --filter=-x_system.* --filter=-x_trusted.SGI_ACL_*",
        ..WHOLE
    },
    Filesystem {
        name: "btrfs",
        needs: "command -v mkfs.btrfs && has btrfs",
        mib: 256,
        make: "mkfs.btrfs $DEV",
        ..WHOLE
    },
    Filesystem {
        name: "tmpfs",
        // It has extended attributes since Linux 6.6.
        needs: "printf '6.6\\n%s\\n' $(uname -r) | sort -VC",
        make: "mount -t tmpfs -o size=32m tmpfs back",
        mount: "mount --bind back at",
        ..WHOLE
    },
    Filesystem {
        name: "okapifs",
        make: "$OKAPIFS up c --mount at --detach; $OKAPIFS volume set at --quota 24M --history off",
        mount: "$OKAPIFS up c --mount at --detach",
        unmount: "$OKAPIFS down c",
        end: "$OKAPIFS down c",
        ..WHOLE
    },
    Filesystem {
        name: "ntfs-3g",
        needs: "command -v ntfs-3g",
        make: "mkfs.ntfs -Q $DEV",
        mount: "ntfs-3g -o umask=077 $DEV at",
        lacks: "owners, modes or ACLs",
        loses: "owner mode ACL",
        rsync: "-rltDH",
        ..WHOLE
    },
    Filesystem {
        name: "exfat-fuse",
        needs: "command -v mount.exfat-fuse",
        mount: "mount.exfat-fuse -o umask=077 $DEV at",
        ..FAT
    },
    SSHFS,
    Filesystem {
        name: "sshfs-as-user",
        make: "back; chown 65534:65534 back; echo \"cd $PWD/back; exec setpriv --reuid 65534 --regid 65534 --clear-groups /usr/lib/openssh/sftp-server\" > ssh",
        mount: "sshfs -o \"ssh_command=sh $PWD/ssh\" localhost: at > log 2>&1",
        lacks: "owners, ACLs, extended attributes, special files or holes",
        ..SSHFS
    },
    Filesystem {
        name: "mergerfs",
        needs: "command -v mergerfs",
        // The state directory is on another branch than new directories, so renames into them fail.
        make: "back; mkdir -p back/1/story back/2/story/.okapifs-mirror",
        mount: "mergerfs -o allow_other,use_ino,posix_acl=true,minfreespace=0,category.create=epff,func.getattr=newest $PWD/back/1:$PWD/back/2 at",
        rsync: "-aAXO",
        ..WHOLE
    },
    NFS,
    Filesystem {
        name: "nfs4",
        make: "back; exportfs -o rw,fsid=0,no_subtree_check,no_root_squash 127.0.0.1:$PWD/back",
        mount: "mount -t nfs -o vers=4.2 127.0.0.1:/ at",
        lacks: "ACLs",
        loses: "mode ACL",
        rsync: "-aH --no-perms",
        ..NFS
    },
    Filesystem {
        name: "smb",
        needs: "command -v smbd && has cifs",
        // Samba derives the precision of all times from those of the shared directory.
        make: r#"back; touch back; mkdir smb; {
            printf '%s\n' '[global]' 'interfaces = 127.0.0.1' 'bind interfaces only = yes' "smb ports = $PORT" 'map to guest = bad user'
            printf "%s = $PWD/smb\n" 'private dir' 'lock directory' 'state directory' 'cache directory' 'pid directory' 'ncalrpc dir'
            printf '%s\n' '[share]' "path = $PWD/back" 'guest ok = yes' 'read only = no' 'force user = root'
        } > smb.conf; smbd -s $PWD/smb.conf -l $PWD/smb"#,
        mount: "timeout 100 sh -c 'until mount -i -t cifs -o username=guest,password=,port=$PORT,dir_mode=0700,file_mode=0600 //127.0.0.1/share at; do sleep 1; done'",
        end: "kill $(cat smb/smbd.pid)",
        lacks: "owners, modes, ACLs, symbolic links, special files or holes",
        loses: "owner mode ACL holes symbolic",
        rsync: "-rt",
        ..WHOLE
    },
    FAT,
];

const FUNCTIONS: &str = "has() { grep -qw $1 /proc/filesystems || modprobe $1; }; back() { mkfs.ext4 -m 0 $DEV; mount $DEV back; }";

impl Filesystem {
    pub(super) fn is_available(&self) -> bool {
        let asked =
            Command::new("sh").arg("-c").arg(format!("{FUNCTIONS}; {}", self.needs)).output();
        asked.expect("sh runs").status.success()
    }
}

/// A mounted filesystem.
pub(super) struct Disk {
    pub(super) kind: Filesystem,
    pub(super) dir: PathBuf,
    pub(super) at: PathBuf,
    device: String,
    port: u16,
}

impl Disk {
    pub(super) fn new(cluster: &Cluster, name: &str, mib: u64) -> Self {
        let kind = FILESYSTEMS.into_iter().find(|kind| kind.name == name).expect("it is listed");
        need(&["losetup"]);
        if !kind.is_available() {
            skip(&format!("{name} cannot be mounted here"));
        }
        let dir = cluster.scratch().join(name);
        let (at, image) = (dir.join("at"), dir.join("image"));
        fs::create_dir_all(&at).and_then(|()| fs::create_dir(dir.join("back"))).expect("made");
        File::create(&image).and_then(|file| file.set_len(mib << 20)).expect("made");
        let found = Command::new("losetup").args(["--find", "--show"]).arg(image).output();
        let device = String::from_utf8(found.expect("run").stdout).expect("text").trim().to_owned();
        if device.is_empty() {
            skip("there is no loop device");
        }
        let port =
            TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr()).expect("free").port();
        let disk = Self { kind, dir, at, device, port };
        success(&mut disk.script(kind.make));
        disk.mount();
        disk
    }

    pub(super) fn script(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.arg("-ec").arg(format!("{FUNCTIONS}; {script}")).current_dir(&self.dir);
        command.envs([("DEV", &*self.device), ("NAME", self.kind.name)]).env("OKAPIFS", OKAPIFS);
        command.env("PORT", self.port.to_string()).env("LC_ALL", "C.UTF-8");
        command
    }

    pub(super) fn mount(&self) {
        success(&mut self.script(self.kind.mount));
    }

    pub(super) fn unmount(&self) {
        success(&mut self.script(self.kind.unmount));
    }

    /// Returns true if it is stored directly in the file `image`.
    pub(super) fn is_local(&self) -> bool {
        self.kind.mount.contains("$DEV")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let end = self.kind.end;
        let script = format!("set +e; umount -l at\n{end}\numount -l back; losetup --detach $DEV");
        drop(self.script(&script).output());
    }
}
