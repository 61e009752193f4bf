//! Reads the names of the dependencies in a manifest. A comment or a description names none.

use toml_edit::{DocumentMut, Item};

/// Returns the names in the file `path`, in lowercase.
pub(crate) fn names(path: &str, text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim);
    let toml = || text.parse::<DocumentMut>().unwrap_or_default();
    let names = match path {
        "Gemfile" => Vec::from_iter(lines.filter_map(|line| {
            let rest = line.strip_prefix("gem")?.trim_start_matches([' ', '(']);
            Some(first_name(rest.strip_prefix(['"', '\''])?))
        })),
        "composer.json" => keys_of_json(text, "require"),
        "package.json" => keys_of_json(text, "dependencies"),
        "mix.exs" => {
            let code = lines.filter_map(|line| line.split('#').next());
            Vec::from_iter(code.flat_map(|it| it.split("{:").skip(1)).map(first_name))
        }
        "go.mod" => {
            let direct = lines.filter(|line| !line.ends_with("// indirect"));
            Vec::from_iter(direct.map(|it| first_name(it.trim_start_matches("require "))))
        }
        "Cargo.toml" => entries(&toml(), &["dependencies", "workspace.dependencies"]),
        "Pipfile" => of_python(entries(&toml(), &["packages"])),
        "pyproject.toml" => {
            let lists = ["project.dependencies", "tool.poetry.dependencies"];
            of_python(entries(&toml(), &lists))
        }
        "manage.py" => {
            let imports =
                lines.filter_map(|it| it.strip_prefix("from ").or(it.strip_prefix("import ")));
            let imports = imports.filter_map(|module| module.split('.').next());
            Vec::from_iter(imports.map(first_name))
        }
        _ => of_python(Vec::from_iter(lines.map(first_name))),
    };
    Vec::from_iter(names.iter().map(|name| name.to_lowercase()))
}

fn first_name(text: &str) -> String {
    let is_of_name = |c: &char| c.is_alphanumeric() || "-_./".contains(*c);
    text.chars().take_while(is_of_name).collect()
}

/// PyPI does not tell these signs apart (PEP 503).
fn of_python(names: Vec<String>) -> Vec<String> {
    Vec::from_iter(names.into_iter().map(|name| name.replace(['_', '.'], "-")))
}

fn keys_of_json(text: &str, key: &str) -> Vec<String> {
    let all: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
    let listed = all[key].as_object().into_iter();
    listed.flat_map(|it| it.keys().cloned()).collect()
}

/// Returns the keys of tables, and the names with which the items of lists begin.
fn entries(top: &DocumentMut, paths: &[&str]) -> Vec<String> {
    let find = |path: &&str| (path.split('.')).try_fold(top.as_item(), |item, key| item.get(key));
    let of_item = |item: &Item| {
        let keys = item.as_table_like().into_iter().flat_map(|it| it.iter());
        let values = item.as_array().into_iter().flatten();
        let all = keys
            .map(|it| it.0)
            .chain(values.filter_map(|it| it.as_str()));
        Vec::from_iter(all.map(first_name))
    };
    paths.iter().filter_map(find).flat_map(of_item).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_dependencies_count() {
        for (path, text, name) in [
            (
                "Gemfile",
                "# gem 'no'\n gem(\"yes\", require: 'no') # no",
                "yes",
            ),
            (
                "composer.json",
                r#"{"name": "no", "require": {"a/Yes": "no"}}"#,
                "a/yes",
            ),
            ("mix.exs", "# {:no}\n[{:yes, \"no\"}] # {:no}", "yes"),
            (
                "go.mod",
                "require (\n\ta.b/yes v1 // no\n\tno v1 // indirect\n)",
                "a.b/yes",
            ),
            ("go.mod", "module no\nrequire a.b/yes v1", "a.b/yes"),
            (
                "Cargo.toml",
                "[package]\nno = 'no'\n[dependencies.yes]\nno = 1",
                "yes",
            ),
            (
                "Pipfile",
                "[packages]\nA_Yes = 'no'\n[dev-packages]\nno = ''",
                "a-yes",
            ),
            (
                "pyproject.toml",
                "[project]\nname = 'no'\ndependencies = ['yes[no]>1']",
                "yes",
            ),
            (
                "pyproject.toml",
                "[tool.poetry.dependencies]\nyes = 'no'",
                "yes",
            ),
            ("requirements.txt", "# no\n\nYes==1  # as in no", "yes"),
            ("manage.py", "# no\n    from yes.core import no", "yes"),
        ] {
            let found = names(path, text);
            assert!(found.iter().any(|it| it == name), "{path}: {found:?}");
            assert!(found.iter().all(|it| it != "no"), "{path}: {found:?}");
        }
    }
}
