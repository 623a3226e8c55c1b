//! `kvorum completions` and `kvorum man`: the definition of the command line, for shells and as a manual page.

use anyhow::Result;
use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;

use super::output::print;

pub(super) fn completions(mut command: Command, shell: Shell) -> Result<()> {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut command, "kvorum", &mut text);
    print(&String::from_utf8_lossy(&text))
}

/// One page for the program, with a section for each command.
pub(super) fn page(command: Command) -> Result<()> {
    let (mut command, mut text) = (command.disable_help_subcommand(true), Vec::new());
    command.build();
    let man = Man::new(command.clone());
    man.render_title(&mut text)?;
    man.render_name_section(&mut text)?;
    man.render_synopsis_section(&mut text)?;
    man.render_extra_section(&mut text)?;
    text.extend(b".fi\n");
    sections(&command, &mut text)?;
    print(&String::from_utf8_lossy(&text).replace(".SH EXTRA\nExamples:", ".SH EXAMPLES\n.nf"))
}

fn sections(parent: &Command, text: &mut Vec<u8>) -> Result<()> {
    for command in parent.get_subcommands() {
        let (man, mut section) = (Man::new(command.clone()), Vec::new());
        man.render_synopsis_section(&mut section)?;
        man.render_description_section(&mut section)?;
        // `kvorum config check` has the flags of `kvorum server`.
        if command.get_name() != "check" {
            man.render_options_section(&mut section)?;
        }
        let name = command.get_bin_name().unwrap_or(command.get_name()).to_uppercase();
        text.extend(
            format!(".SH \"{name}\"\n{}", String::from_utf8_lossy(&section).replace("\n.SH ", "\n.SS "))
                .into_bytes(),
        );
        sections(command, text)?;
    }
    Ok(())
}
