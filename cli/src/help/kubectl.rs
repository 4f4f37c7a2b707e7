//! Explains how to run a command line with kubectl when it uses one of kubectl's commands or flags that `fairlead` lacks.

use clap::error::{ContextKind, ContextValue, ErrorKind};

const KUBECTL_ONLY: &str = include_str!("kubectl.txt");
/// Global flags with a value that select the cluster. They move to `fairlead kubeconfig`.
const CONNECTION_FLAGS: [&str; 4] = ["--config", "--server", "--context", "--token-file"];
/// Global flags with a value that kubectl has too.
const SHARED_FLAGS: [&str; 3] = ["-n", "--namespace", "--request-timeout"];
/// Global flags with a value that mean nothing to kubectl.
const DROPPED_FLAGS: [&str; 2] = ["--otlp-endpoint", "--log-format"];
/// Flags whose values are not repeated, because error messages end up in logs.
const SECRET_FLAGS: [&str; 4] = ["--token", "--password", "--from-literal", "--docker-password"];

/// Returns the advice to print instead of `error`, if kubectl accepts what caused it. `arguments` excludes the program.
pub fn advice(error: &clap::Error, arguments: &[String]) -> Option<String> {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        // clap reports `create -n NAME secret` as a conflict between a flag and a subcommand.
        ErrorKind::ArgumentConflict => ContextKind::InvalidSubcommand,
        _ => return None,
    };
    let Some(ContextValue::String(word)) = error.get(context) else { return None };
    let line = CommandLine::split(arguments);
    let verb = line.verb.as_deref().unwrap_or_default();
    let problem = if verb == word && has_word("commands", word) {
        format!("`fairlead {word}` does not exist")
    } else if has_word(verb, word) {
        format!("`fairlead {verb}` does not support {word}")
    } else if has_word("*", word) && (line.verb.is_none() || words(verb).is_some()) {
        format!("`fairlead` does not support {word}")
    } else {
        return None;
    };
    Some(format!("error: {problem}. Use kubectl, which works with Fairlead:\n{}", line.to_commands()))
}

/// Returns the command in `arguments`, which may follow global flags.
pub(super) fn command_word(arguments: &[String]) -> Option<String> {
    CommandLine::split(arguments).verb
}

fn words(section: &str) -> Option<&'static str> {
    KUBECTL_ONLY.lines().find_map(|line| line.strip_prefix(section)?.strip_prefix(": "))
}

fn has_word(section: &str, word: &str) -> bool {
    words(section).is_some_and(|words| words.split(' ').any(|known| known == word))
}

/// A command line, divided between `fairlead kubeconfig` and kubectl. The words are quoted for a shell.
#[derive(Default)]
struct CommandLine {
    /// The command, unless a flag that `fairlead` lacks precedes it.
    verb: Option<String>,
    connection: Vec<String>,
    kubectl: Vec<String>,
    has_kubeconfig: bool,
}

impl CommandLine {
    fn split(arguments: &[String]) -> Self {
        let (mut line, mut expects_verb) = (Self::default(), true);
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let (name, has_value) =
                argument.split_once('=').map_or((argument.as_str(), false), |(name, _)| (name, true));
            let takes_value =
                [&CONNECTION_FLAGS[..], &SHARED_FLAGS, &DROPPED_FLAGS, &SECRET_FLAGS].concat().contains(&name);
            let value = if takes_value && !has_value { arguments.next() } else { None };
            let quoted = std::iter::once(argument).chain(value).map(|word| quote(word));
            if CONNECTION_FLAGS.contains(&name) || name == "--insecure" {
                line.connection.extend(quoted);
            } else if SECRET_FLAGS.contains(&name) {
                line.kubectl.push(format!("{name}=..."));
            } else if !DROPPED_FLAGS.contains(&name) && name != "--skip-unsupported" && argument != "--wait=programmed"
            {
                line.kubectl.extend(quoted);
                line.has_kubeconfig |= name == "--kubeconfig";
                if expects_verb && !takes_value && !name.starts_with("-n") {
                    line.verb = Some(argument.clone()).filter(|word| !word.starts_with('-'));
                    expects_verb = false;
                }
            }
        }
        line
    }

    fn to_commands(&self) -> String {
        let kubectl = self.kubectl.join(" ");
        if self.has_kubeconfig {
            return format!("  kubectl {kubectl}");
        }
        let connection: String = self.connection.iter().flat_map(|word| [word.as_str(), " "]).collect();
        format!(
            "  fairlead {connection}kubeconfig -o kubeconfig.yaml\n  kubectl --kubeconfig kubeconfig.yaml {kubectl}"
        )
    }
}

fn quote(word: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:=,@+%".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advise(line: &str) -> Option<String> {
        let words = shlex::split(line).unwrap();
        advice(&crate::command_tree().try_get_matches_from(&words).unwrap_err(), &words[1..])
    }

    #[test]
    fn rewrites_the_command_line_for_kubectl() {
        assert_eq!(
            advise("fairlead --config 'my file' -n shop explain svc.spec --insecure").unwrap(),
            "error: `fairlead explain` does not exist. Use kubectl, which works with Fairlead:\n  fairlead --config \
             'my file' --insecure kubeconfig -o kubeconfig.yaml\n  kubectl --kubeconfig kubeconfig.yaml -n shop explain \
             svc.spec"
        );
        for (line, expected) in [
            ("fairlead apply -k dir --wait=programmed", "kubeconfig.yaml apply -k dir"),
            ("fairlead apply -f a --server-side=true", "kubeconfig.yaml apply -f a --server-side=true"),
            ("fairlead apply view-last-applied svc/a", "kubeconfig.yaml apply view-last-applied svc/a"),
            ("fairlead get --raw \"/api?it's\"", r"get --raw '/api?it'\''s'"),
            ("fairlead --kubeconfig k get svc", "Fairlead:\n  kubectl --kubeconfig k get svc"),
            ("fairlead get svc --token hidden", "get svc --token=..."),
            ("fairlead create secret generic s --from-literal=a=hidden", "create secret generic s --from-literal=..."),
        ] {
            let text = advise(line).unwrap_or_else(|| panic!("{line}"));
            assert!(text.ends_with(expected), "{line}: {text}");
        }
    }

    #[test]
    fn leaves_other_mistakes_to_clap() {
        for line in ["fairlead aply", "fairlead apply --sever-side", "fairlead agent --user a", "fairlead apply logs"] {
            assert_eq!(advise(line), None, "{line}");
        }
    }

    #[test]
    fn lists_no_command_that_exists() {
        let root = crate::command_tree();
        for word in words("commands").unwrap().split(' ') {
            assert!(root.find_subcommand(word).is_none(), "{word}");
        }
    }
}
