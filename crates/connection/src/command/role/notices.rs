//! Reports a client to the operator. A proxy also tells a server, because `cluster status` asks only servers.

use crate::command::session::Session;
use crate::port::Port;
use crate::stats::notices::Notice;

impl Session {
    /// Records a notice about this session's client.
    #[cold]
    pub fn report(&self, notice: Notice, port: &Port) {
        self.report_with(notice, b"", port);
    }

    /// The same, with a `detail` that follows the description of the client.
    #[cold]
    pub(crate) fn report_with(&self, notice: Notice, detail: &[u8], port: &Port) {
        let client = &self.client;
        let address = format!("addr={} user=", client.peer);
        let mut description = [address.as_bytes(), client.login().name(), b" name=", &client.name()].concat();
        client.with_profile(|profile| description.extend(b" lib-name=".iter().chain(&profile.lib_name)));
        description.extend_from_slice(detail);
        if port.server.notices.record(notice, &description)
            && let Some(relay) = self.role.relay()
        {
            relay.report(notice, &description);
        }
    }
}
