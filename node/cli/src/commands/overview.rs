//! The layout of `understudy --help`: three commands to begin with, and then all commands in groups.
//!
//! clap lists subcommands under a single heading, so this module renders the groups into the help's template. Parsing,
//! completion and the man pages do not use the template.

use clap::Command;

const FIRST_STEPS: &str = "  \
  understudy dev                      # runs a cluster on this machine, until Ctrl-C
  understudy put apple '3 baskets'    # in a second terminal
  understudy get apple";

/// Each heading, with the names of its commands. A command that is missing here does not appear in the help.
const GROUPS: [(&str, &str); 9] = [
    ("Try it", "dev demo"),
    ("Read and write", "put get delete add expire txn scan count"),
    ("Follow changes and requests", "watch log request session"),
    ("Manage data", "namespace import export backup restore etcd"),
    ("Distribute", "publish subscribe subscribers relay naming"),
    (
        "Run a cluster",
        "manager node agent config cluster orphans conflicts",
    ),
    ("Control access", "cert token grant revoke grants"),
    ("Measure and plan", "bench forecast advise"),
    ("Set up a shell", "completion gen"),
];

pub fn with_groups(program: Command) -> Command {
    let style = *program.get_styles().get_header();
    let section = |heading: &str, text: &str| format!("{style}{heading}:{style:#}\n{text}\n\n");
    let groups = GROUPS.map(|(heading, names)| section(heading, &summaries(&program, names)));
    program.help_template(format!(
        "{{about}}\n\n{}{{usage-heading}} {{usage}}\n\n{}{}{{after-help}}",
        section("Get started", FIRST_STEPS),
        groups.concat(),
        section("Options", "{options}").trim_end(),
    ))
}

/// Lets clap list these commands, so that their summaries wrap at the terminal's width.
fn summaries(program: &Command, names: &str) -> String {
    let lengths = program.get_subcommands().map(|it| it.get_name().len());
    let width = lengths.max().unwrap_or_default();
    let commands = names.split(' ').filter_map(|name| {
        let summary = program.find_subcommand(name)?.get_about()?;
        // The padding aligns the summaries of all groups.
        Some(Command::new(format!("{name:width$}")).about(summary.clone()))
    });
    let mut list = Command::new("group")
        .subcommands(commands)
        .disable_help_subcommand(true)
        .max_term_width(100)
        .help_template("{subcommands}");
    list.render_help().ansi().to_string().trim_end().to_string()
}

#[cfg(test)]
mod tests {
    use super::super::command;
    use super::*;

    #[test]
    fn each_command_is_in_exactly_one_group() {
        let program = command();
        let mut defined: Vec<_> = program.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|it| it.1.split(' ')).collect();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn each_way_to_get_help_shows_the_first_steps_and_the_groups() {
        for line in ["", "-h", "--help", "help"] {
            let words = ["understudy"].into_iter().chain(line.split_whitespace());
            let help = with_groups(command()).try_get_matches_from(words);
            let help = help.unwrap_err().to_string();
            assert!(help.contains(FIRST_STEPS), "{help}");
            let group = "\nRead and write:\n  put          Write one object\n  get ";
            assert!(help.contains(group), "{help}");
        }
    }
}
