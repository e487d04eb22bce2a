//! [`Project`]: the files and the empty home directory of one conversation, and the agent's process.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use super::script::{ANSWER, FILES, QUESTIONS};
use crate::kit::*;

const PICTURE: &[u8] = include_bytes!("../../../../dashboard/docs/light.png");
/// An agent retries failed requests for minutes.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Agent {
    Codex,
    ClaudeCode,
    Opencode,
    QwenCode,
    /// A script with an official SDK: `chat`, `responses` or `messages`.
    Sdk(&'static str),
}

impl Agent {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Codex => "Codex",
            Self::ClaudeCode => "Claude Code",
            Self::Opencode => "opencode",
            Self::QwenCode => "Qwen Code",
            Self::Sdk(api) => api,
        }
    }
}

pub(crate) struct Project {
    agent: Agent,
    number: usize,
    base_url: String,
    dir: tempfile::TempDir,
}

impl Project {
    pub(crate) fn new(agent: Agent, number: usize, base_url: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let (project, codex) = (dir.path().join("project"), dir.path().join("home/.codex"));
        for path in [&project, &codex] {
            fs::create_dir_all(path).expect("created");
        }
        for name in FILES {
            let line = |line| format!("Line {line} of {name} in project {number}.\n");
            let text: String = (0..100).map(line).collect();
            let is_picture = name.ends_with(".png");
            let content = if is_picture { PICTURE } else { text.as_bytes() };
            fs::write(project.join(name), content).expect("written");
        }
        // Only the provider is set. Tools and prompts are Codex's defaults.
        let config = format!(
            "model = '{MODEL}'\nmodel_provider = 'covey'\n[model_providers.covey]\nname = 'covey'\n\
             base_url = '{base_url}/v1'\nwire_api = 'responses'\nenv_key = 'DUMMY_KEY'\n"
        );
        fs::write(codex.join("config.toml"), config).expect("written");
        let provider = serde_json::json!({
            "npm": "@ai-sdk/openai-compatible", "models": {MODEL: {}},
            "options": {"baseURL": format!("{base_url}/v1"), "apiKey": "dummy"},
        });
        let config =
            serde_json::json!({"provider": {"covey": provider}, "model": format!("covey/{MODEL}")});
        fs::write(dir.path().join("opencode.json"), config.to_string()).expect("written");
        Self {
            agent,
            number,
            base_url: base_url.to_owned(),
            dir,
        }
    }

    /// Runs the agent until it has answered a question. Later questions resume the conversation.
    pub(crate) async fn ask(&self, question: usize) {
        let output = self.run(question).await;
        assert!(
            output.contains(ANSWER),
            "{} failed:\n{output}",
            self.agent.name()
        );
    }

    /// Runs the agent with a question. Returns all its output.
    pub(crate) async fn run(&self, question: usize) -> String {
        let mut command = self.command(question > 0);
        let output = command
            .arg(format!("Project {}: {}", self.number, QUESTIONS[question]))
            .current_dir(self.dir.path().join("project"))
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let name = self.agent.name();
        let output = timeout(RUN_TIMEOUT, output).await;
        let output = output.unwrap_or_else(|_| panic!("{name} does not end"));
        let output = output.unwrap_or_else(|error| panic!("{name} does not start: {error}"));
        let [out, err] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        format!("{out}\n{err}")
    }

    fn command(&self, resumes: bool) -> Command {
        let modules = crate::tool("agents").join("node_modules");
        let mut command = Command::new(self.program(&modules));
        command
            .env_clear()
            // Codex's launcher needs `node`.
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", self.dir.path().join("home"))
            .env("TMPDIR", self.dir.path());
        match self.agent {
            Agent::Codex => command
                .env("DUMMY_KEY", "dummy")
                .args(["exec", "--skip-git-repo-check"])
                .args(["resume", "--last"].iter().filter(|_| resumes)),
            Agent::ClaudeCode => command
                .env("ANTHROPIC_BASE_URL", &self.base_url)
                .env("ANTHROPIC_API_KEY", "dummy")
                .env("ANTHROPIC_MODEL", MODEL)
                .env("ANTHROPIC_DEFAULT_HAIKU_MODEL", MODEL)
                // Without a network, it would wait for these requests.
                .env("CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC", "1")
                .args(resumes.then_some("--continue"))
                .arg("--print"),
            Agent::Opencode => command
                .env("OPENCODE_CONFIG", self.dir.path().join("opencode.json"))
                .env("OPENCODE_DISABLE_MODELS_FETCH", "1")
                .arg("run"),
            Agent::QwenCode => command
                .env("OPENAI_BASE_URL", format!("{}/v1", self.base_url))
                .env("OPENAI_API_KEY", "dummy")
                .env("OPENAI_MODEL", MODEL)
                .args(["--auth-type", "openai", "--prompt"]),
            Agent::Sdk(api) => {
                command.args(["-c", include_str!("sdk.py"), &self.base_url, MODEL, api])
            }
        };
        command
    }

    fn program(&self, modules: &Path) -> PathBuf {
        match self.agent {
            Agent::Codex => modules.join(".bin/codex"),
            Agent::QwenCode => modules.join(".bin/qwen"),
            Agent::Sdk(_) => modules.with_file_name("bin/python"),
            Agent::Opencode => fs::read_dir(modules)
                .expect("it is installed")
                .map(|package| package.expect("an entry").path().join("bin/opencode"))
                .find(|program| program.is_file())
                .expect("opencode has a binary for this platform"),
            // Installation scripts are not run, so the binary is still in the platform's package.
            Agent::ClaudeCode => fs::read_dir(modules.join("@anthropic-ai"))
                .expect("it is installed")
                .map(|package| package.expect("an entry").path().join("claude"))
                .find(|program| program.is_file())
                .expect("Claude Code has a binary for this platform"),
        }
    }
}
