//! The same conversations through gateways with different settings, each time with empty caches.
//!
//! Checks I13: a tokenizer and events never lower the cached tokens, even with a wrong chat template. The judge is the
//! usage that the engines report.

use serde_json::Value;

use super::engine::Engine;
use super::fleet::{Endpoints, Fleet, Setup};
use super::model::Model;
use super::report::Report;
use super::rounds::{Rounds, Sample, failures};
use super::shape::Shape;
use crate::kit::*;

/// The settings that are compared.
#[derive(Clone, Copy, PartialEq, Eq, strum::Display)]
pub(crate) enum Arm {
    /// Ignores the caches. It shows the result of chance. The routing mode `off` would not, because it hashes prompts.
    #[strum(to_string = "round robin")]
    RoundRobin,
    /// Has no tokenizer and no events.
    #[strum(to_string = "text only")]
    Text,
    #[strum(to_string = "events")]
    Events,
    /// Has events, and a template that is wrong from the first token.
    #[strum(to_string = "wrong template")]
    WrongTemplate,
    /// Has events, and a template that is wrong only for replies. First turns pass the self-check with it.
    #[strum(to_string = "wrong replies")]
    WrongReplies,
}

impl Arm {
    const ALL: [Self; 5] = [
        Self::RoundRobin,
        Self::Text,
        Self::Events,
        Self::WrongTemplate,
        Self::WrongReplies,
    ];

    /// Returns the tokenizer if it differs from the engines' one.
    fn wrong_tokenizer(self, model: &Model) -> Option<Model> {
        let edit: fn(&str) -> String = match self {
            Self::RoundRobin | Self::Text | Self::Events => return None,
            Self::WrongTemplate => |template| format!("Today is Monday.{template}"),
            Self::WrongReplies => |template| {
                template
                    .replace("assistant\\n' + content", "model\\n' + content")
                    .replace(
                        "+ message.role +",
                        "+ message.role.replace('assistant', 'model') +",
                    )
            },
        };
        Some(model.with_template(edit))
    }
}

/// Results of one arm.
pub(crate) struct Run {
    pub(crate) samples: Vec<Sample>,
    /// The result of `covey doctor` at each gateway, after the last turn.
    doctors: Vec<Doctor>,
}

impl Run {
    pub(crate) async fn new(
        arm: Arm,
        rounds: Rounds<'_>,
        engines: &[Engine],
        model: &Model,
    ) -> Self {
        for engine in engines {
            engine.reset().await;
        }
        let wrong = arm.wrong_tokenizer(model);
        let has_events = !matches!(arm, Arm::RoundRobin | Arm::Text);
        let setup = Setup {
            gateways: 2,
            tokenizer: has_events.then(|| wrong.as_ref().unwrap_or(model)),
            endpoints: if has_events {
                Endpoints::Reported
            } else {
                Endpoints::None
            },
            extra: if arm == Arm::RoundRobin {
                &["policy = 'round-robin'"]
            } else {
                &[]
            },
        };
        let fleet = Fleet::start(engines, setup).await;
        Self {
            samples: rounds.run(&fleet, engines[0].kind).await,
            doctors: fleet.gateways.iter().map(Doctor::run).collect(),
        }
    }

    fn of(&self, shape: Shape) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(move |one| one.shape == shape)
    }

    pub(crate) fn cached_tokens(&self, shape: Shape) -> u64 {
        self.of(shape).map(|sample| sample.cached_tokens).sum()
    }

    pub(crate) fn follow_ups(&self) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(|sample| sample.turn > 0)
    }
}

struct Doctor {
    text: String,
    /// Results of the self-checks.
    checks: Vec<Value>,
}

impl Doctor {
    fn run(gateway: &Process) -> Self {
        let run = |flags: &[&str]| {
            let mut command = covey(&["doctor", "--admin", &gateway.admin]);
            command.args(flags).output().expect("it runs")
        };
        let output = run(&[]);
        let report: Value = serde_json::from_slice(&run(&["--json"]).stdout).expect("JSON");
        Self {
            text: String::from_utf8_lossy(&output.stdout).into_owned(),
            checks: report["checks"].as_array().cloned().unwrap_or_default(),
        }
    }

    fn in_state(&self, state: &str) -> Vec<&Value> {
        let is_in_state = |check: &&Value| check["state"] == state;
        self.checks.iter().filter(is_in_state).collect()
    }

    fn has_passed(&self) -> bool {
        self.in_state("failed").is_empty() && !self.in_state("passed").is_empty()
    }

    fn names_the_template(&self) -> bool {
        let failed = self.in_state("failed");
        !failed.is_empty()
            && failed.iter().all(|check| check["cause"] == "tokenization")
            && self.text.contains("tokenization")
            && self.text.contains("template")
    }
}

/// One run for each arm.
struct Comparison<'a> {
    shapes: &'a [Shape],
    runs: Vec<Run>,
}

impl<'a> Comparison<'a> {
    async fn run(report: &Report, rounds: Rounds<'a>, engines: &[Engine], model: &Model) -> Self {
        let mut runs = Vec::new();
        for arm in Arm::ALL {
            report.progress(&format!("conversations with {arm}"));
            runs.push(Run::new(arm, rounds, engines, model).await);
        }
        let shapes = rounds.shapes;
        Self { shapes, runs }
    }

    fn arm(&self, arm: Arm) -> &Run {
        &self.runs[arm as usize]
    }

    fn print(&self) {
        let names = Arm::ALL.map(|arm| format!("{arm:>16}")).concat();
        eprintln!(
            "\n{:<20}{names}{:>20}",
            "cached tokens", "exact with events"
        );
        for &shape in self.shapes {
            let cells = Arm::ALL.map(|arm| format!("{:>16}", self.arm(arm).cached_tokens(shape)));
            let samples = || self.arm(Arm::Events).of(shape);
            let exact = samples().filter(|sample| sample.is_exact()).count();
            let exact = format!("{exact} of {}", samples().count());
            eprintln!("{shape:<20}{}{exact:>20}", cells.concat());
        }
        eprintln!();
    }

    /// Checks that the comparison can fail: routing by text finds the caches, and chance does not.
    fn check_baseline(&self, report: &mut Report, name: &str) {
        let text = self.arm(Arm::Text);
        report.add(
            &format!("{name}: follow-ups that find their cache without a tokenizer"),
            0.99,
            text.follow_ups().count(),
            &failures(text.follow_ups(), Sample::is_full_hit),
        );
        let chance = self.arm(Arm::RoundRobin);
        let hits = chance.follow_ups().filter(|one| one.is_full_hit()).count();
        let mut weak = Vec::new();
        if hits * 10 > chance.follow_ups().count() * 8 {
            weak.push(format!("{hits} follow-ups hit with round robin"));
        }
        // A gateway that sent everything to one worker would find every cache.
        for arm in Arm::ALL.into_iter().filter(|&arm| arm != Arm::RoundRobin) {
            let samples = &self.arm(arm).samples;
            let first = samples.iter().filter(|one| one.worker == "w0").count();
            if first.min(samples.len() - first) * 8 < samples.len() {
                weak.push(format!("{arm}: {first} of {} at w0", samples.len()));
            }
        }
        let what = format!("{name}: runs whose result chance cannot explain");
        report.add(&what, 1.0, Arm::ALL.len(), &weak);
    }

    fn check_i13(&self, report: &mut Report, name: &str) {
        for arm in [Arm::Events, Arm::WrongTemplate, Arm::WrongReplies] {
            let loss = |&shape: &Shape| {
                let [with, without] =
                    [arm, Arm::Text].map(|arm| self.arm(arm).cached_tokens(shape));
                let misses = || failures(self.arm(arm).of(shape), Sample::is_full_hit);
                (without == 0 || with * 100 < without * 99)
                    .then(|| format!("{shape}: {with} instead of {without}: {:#?}", misses()))
            };
            let losses: Vec<String> = self.shapes.iter().filter_map(loss).collect();
            let what = format!("{name}: shapes that keep 99 % of their cached tokens with {arm}");
            report.add(&what, 1.0, self.shapes.len(), &losses);
        }
    }

    fn check_doctors(
        &self,
        report: &mut Report,
        arm: Arm,
        what: &str,
        is_met: fn(&Doctor) -> bool,
    ) {
        let doctors = &self.arm(arm).doctors;
        let wrong = doctors.iter().filter(|doctor| !is_met(doctor));
        let wrong: Vec<String> = wrong.map(|doctor| doctor.text.clone()).collect();
        report.add(what, 1.0, doctors.len(), &wrong);
    }
}

pub(crate) async fn check_text(report: &mut Report, engines: &[Engine], model: &Model) {
    // All conversations together fit into one cache.
    let rounds = Rounds {
        shapes: &Shape::TEXT,
        conversations: 4,
        turns: 4,
        words: 200,
    };
    let comparison = Comparison::run(report, rounds, engines, model).await;
    comparison.print();
    comparison.check_baseline(report, "text");
    comparison.check_i13(report, "text");
    let samples = &comparison.arm(Arm::Events).samples;
    report.add(
        "text: exact predictions with room in the cache",
        0.99,
        samples.len(),
        &failures(samples, Sample::is_exact),
    );
    let what = "text: gateways whose self-checks pass with the right template";
    comparison.check_doctors(report, Arm::Events, what, Doctor::has_passed);
    let what = "text: gateways at which `covey doctor` names the wrong template";
    comparison.check_doctors(report, Arm::WrongTemplate, what, Doctor::names_the_template);
    let example = &comparison.arm(Arm::WrongTemplate).doctors[0].text;
    eprintln!("\n`covey doctor` with the wrong template:\n{example}");
}

pub(crate) async fn check_images(report: &mut Report, engines: &[Engine], model: &Model) {
    let rounds = Rounds {
        shapes: &Shape::IMAGES,
        conversations: 8,
        turns: 4,
        words: 200,
    };
    let comparison = Comparison::run(report, rounds, engines, model).await;
    comparison.print();
    comparison.check_baseline(report, "images");
    comparison.check_i13(report, "images");
    // The gateway must have expected the hit. It only estimates the tokens of an image.
    let is_found = |sample: &Sample| sample.is_full_hit() && sample.predicted_tokens > 0;
    let follow_ups = comparison.arm(Arm::Events).follow_ups();
    let (first, later): (Vec<&Sample>, Vec<&Sample>) =
        follow_ups.partition(|sample| sample.shape == Shape::LaterImage && sample.turn == 1);
    for (what, samples) in [
        ("images: first images that find the text before them", first),
        ("images: later turns that find their images", later),
    ] {
        report.add(what, 1.0, samples.len(), &failures(samples, is_found));
    }
}
