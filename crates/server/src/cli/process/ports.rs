//! Finds busy ports before anything starts, and names the processes that hold them.
//!
//! The check binds each port for a moment, because only that shows whether the port is free. Linux then shows the process
//! that holds a busy port. Without that information (another system, another user's process), the error names only the port.
//! Another process may still take a port between the check and its use; then the later bind reports the same error.

use std::net::{SocketAddr, TcpListener};

use kvorum_platform::net::{PortError, PortHolder};

/// Checks that a process can listen on `addr` at this moment.
pub(crate) fn check_free(addr: SocketAddr) -> Result<(), PortError> {
    TcpListener::bind(addr).map(drop).map_err(|error| PortError::new(addr, error))
}

/// Joins several errors into one sentence, and groups ports that the same process holds.
pub(crate) fn joined(errors: Vec<PortError>) -> String {
    let mut held: Vec<(PortHolder, Vec<String>)> = Vec::new();
    let mut parts = Vec::new();
    for error in errors {
        match error {
            PortError::Busy(addr, Some(holder)) => {
                match held.iter_mut().find(|(other, _)| *other == holder) {
                    Some((_, ports)) => ports.push(addr.port().to_string()),
                    None => held.push((holder, vec![addr.port().to_string()])),
                }
            }
            error => parts.push(error.to_string()),
        }
    }
    parts.extend(held.into_iter().map(|(PortHolder { pid, program }, ports)| match ports.as_slice() {
        [port] => format!("port {port} is in use by {program} (pid {pid})"),
        ports => format!("ports {} are in use by {program} (pid {pid})", ports.join(", ")),
    }));
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_platform::net::port_holder;
    use kvorum_testkit::os::ports::PortBlock;
    use std::net::Ipv4Addr;

    #[test]
    fn a_free_port_is_free() {
        let ports = PortBlock::take().unwrap();
        check_free(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), ports.base() + 50)).unwrap();
    }

    #[test]
    fn a_busy_port_names_its_holder() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let holder = match port_holder(addr) {
            Some(holder) => format!("{} (pid {})", holder.program, std::process::id()),
            None => "another process".to_owned(),
        };
        let error = check_free(addr).unwrap_err();
        assert_eq!(error.to_string(), format!("port {} is in use by {holder}", addr.port()));
    }

    #[test]
    fn the_ports_of_one_process_stand_together() {
        let busy = |port, pid| {
            let holder = PortHolder { pid, program: "redis-server".to_owned() };
            PortError::Busy(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port), Some(holder))
        };
        assert_eq!(
            joined(vec![busy(7100, 1), busy(7101, 2), busy(7102, 1)]),
            "ports 7100, 7102 are in use by redis-server (pid 1); port 7101 is in use by redis-server (pid 2)"
        );
    }

    #[test]
    fn an_address_of_another_machine_is_refused_and_not_called_busy() {
        let error = check_free("192.0.2.1:7100".parse().unwrap()).unwrap_err();
        assert!(matches!(error, PortError::Refused(..)), "{error}");
    }
}
