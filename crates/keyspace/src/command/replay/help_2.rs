//! The subcommand descriptions in the HELP replies of data commands, from level 2 on.
//!
//! A transaction can put HELP into a log entry, so these texts are frozen. The summaries in the command table
//! are free to change.

use crate::{Feature, FeatureLevel};

/// The frozen description of a subcommand, if it has one.
pub(in crate::command) fn description(name: &str, level: u16) -> Option<&'static str> {
    Some(match name {
        "function|delete" => "Removes a library",
        "function|dump" => "All libraries as bytes",
        "function|flush" => "Removes all libraries",
        "function|kill" => "Ends the functions that run",
        "function|list" => "The libraries and their functions",
        "function|load" => "Adds a library",
        "function|restore" => "Adds the libraries of a FUNCTION DUMP",
        "function|stats" => "Numbers of libraries and functions",
        "object|encoding" => "Encoding of a value",
        "object|freq" => "How often a key is used",
        "object|idletime" => "Seconds since a key was last used",
        "object|refcount" => "Number of references to a value",
        "script|debug" if level.supports(Feature::Redis86) => "Debugs the next EVAL on a copy of the data",
        "script|debug" => "There is no debugger: only NO is accepted",
        "script|exists" => "Which scripts are known",
        "script|flush" => "Forgets all scripts",
        "script|kill" => "Ends the scripts that run",
        "script|load" => "Makes a script known",
        "xgroup|create" => "Creates a group",
        "xgroup|createconsumer" => "Creates a consumer",
        "xgroup|delconsumer" => "Removes a consumer with its pending entries",
        "xgroup|destroy" => "Removes a group",
        "xgroup|setid" => "Sets the last entry that a group has read",
        "xinfo|consumers" => "Lists the consumers of a group",
        "xinfo|groups" => "Lists the groups of a stream",
        "xinfo|stream" => "Describes a stream",
        "function|help" | "script|help" => "The subcommands",
        "object|help" | "xgroup|help" | "xinfo|help" => "Describes the subcommands",
        _ => return None,
    })
}
