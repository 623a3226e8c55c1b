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

/// Whether this is a virtual machine whose host is known to freeze it together with its clocks, as Azure does
/// during maintenance. Containers see the firmware's data too.
pub fn freezes_clocks() -> bool {
    std::fs::read_to_string("/sys/class/dmi/id/chassis_asset_tag").is_ok_and(|tag| is_azure(&tag))
}

fn is_azure(chassis_asset_tag: &str) -> bool {
    chassis_asset_tag.trim() == "7783-7084-3265-9085-8269-3286-77"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tag_of_azure_counts() {
        assert!(is_azure("7783-7084-3265-9085-8269-3286-77\n"));
        assert!(!["", "\n", "Amazon EC2\n", "1234-5678-3265-9085-8269-3286-77\n"].into_iter().any(is_azure));
    }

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
