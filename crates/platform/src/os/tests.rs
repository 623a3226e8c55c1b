//! The contracts of [`Features`], for the native and the portable implementation alike.
//! `crates/server/tests/binary/portable.rs` covers `terminate_with_parent`, which needs processes.

use std::fs::File;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use super::features::{Features, Native, Portable};
use super::native;

const BOTH: [(&str, &dyn Features); 2] = [("native", &Native), ("portable", &Portable)];

#[test]
fn preallocation_appends_zeros_and_never_truncates() {
    const BYTES: u64 = 200_001;
    let mut expected = b"data".to_vec();
    expected.resize(BYTES as usize, 0);
    for (name, features) in BOTH {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"data").unwrap();
        for bytes in [BYTES, BYTES, 2] {
            features.preallocate(file.as_file(), bytes).unwrap();
            assert!(std::fs::read(file.path()).unwrap() == expected, "{name}, {bytes} bytes");
        }
        assert!(file.as_file().metadata().unwrap().blocks() * 512 >= BYTES, "{name}: the file is sparse");
    }
}

#[test]
fn preallocation_reports_errors() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read_only = File::open(file.path()).unwrap();
    for (name, features) in BOTH {
        assert!(features.preallocate(&read_only, 100).is_err(), "{name}");
    }
}

#[test]
fn hints_to_the_file_system_keep_unsynced_data() {
    for (name, features) in BOTH {
        let dir = tempfile::tempdir().unwrap();
        features.disable_copy_on_write(dir.path()).unwrap();
        let mut file = tempfile::NamedTempFile::new_in(&dir).unwrap();
        file.write_all(&[7; 100_000]).unwrap();
        for bytes in [0..0, 0..100_000, 50_000..200_000] {
            features.start_writeback(file.as_file(), bytes);
        }
        assert!(std::fs::read(file.path()).unwrap() == [7; 100_000], "{name}");
    }
}

#[test]
fn available_memory_is_part_of_the_total() {
    let available = native::available_memory_bytes().unwrap();
    for (name, features) in BOTH {
        assert!((1..=features.total_memory_bytes().unwrap()).contains(&available), "{name}");
    }
}

#[test]
fn open_files_are_counted() {
    let files: Vec<File> = (0..50).map(|_| File::open("/dev/null").unwrap()).collect();
    for (name, features) in BOTH {
        assert!(features.open_files() > files.len() as u64, "{name}");
    }
}

#[test]
fn the_executable_is_this_binary() {
    let inode = |path: PathBuf| path.metadata().unwrap().ino();
    for (name, features) in BOTH {
        assert_eq!(inode(features.executable().unwrap()), inode(std::env::current_exe().unwrap()), "{name}");
    }
}

#[test]
fn only_native_linux_has_socket_diagnostics() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let socket = TcpStream::connect(addr).unwrap();
    for (name, features) in BOTH {
        let is_reported = name == "native" && cfg!(target_os = "linux");
        assert_eq!(features.port_holder(addr).is_some(), is_reported, "{name}");
        assert_eq!(features.since_last_data(socket.as_fd()).is_some(), is_reported, "{name}");
    }
}
