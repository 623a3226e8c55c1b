//! The identity of the running system.

use crate::os::native;

/// An ID that changes at every boot and at no other time; `None` if the kernel does not report it.
pub fn boot_id() -> Option<String> {
    native::boot_id()
}

/// Name, release and architecture of the operating system, such as `Linux 6.1.0 x86_64`.
pub fn operating_system() -> String {
    let uname = rustix::system::uname();
    let name = uname.sysname().to_string_lossy();
    let release = uname.release().to_string_lossy();
    format!("{name} {release} {}", std::env::consts::ARCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_boot_id_is_a_stable_uuid() {
        let id = boot_id().unwrap();
        assert_eq!(id.split('-').map(str::len).collect::<Vec<_>>(), [8, 4, 4, 4, 12]);
        assert_eq!(boot_id(), Some(id));
    }

    #[test]
    fn the_operating_system_matches_uname() {
        let uname =
            std::process::Command::new("uname").env("PATH", "/usr/bin:/bin").arg("-sr").output().unwrap();
        let uname = String::from_utf8(uname.stdout).unwrap();
        assert_eq!(operating_system(), format!("{} {}", uname.trim(), std::env::consts::ARCH));
    }
}
