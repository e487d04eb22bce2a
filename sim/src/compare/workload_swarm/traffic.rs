//! [`RandomTraffic`]: the conversations of a random scenario, and estimates of how much cache they need.

use std::fmt::Write as _;

use crate::kernel::Random;

/// A typical time per output token on a busy engine, in seconds.
const TYPICAL_TPOT_S: f64 = 0.025;

/// The shape of the sessions. Lengths are means in tokens, and individual messages usually vary by ±50 %.
#[derive(Default)]
pub(super) struct RandomTraffic {
    /// Keys for a `[[workload]]` table, without the arrivals.
    pub(super) toml: String,
    pub(super) features: Vec<&'static str>,
    /// The mean number of turns in a conversation.
    pub(super) turns: u64,
    /// Whether some clients see no output until the response is complete.
    pub(super) has_non_streaming_clients: bool,
    /// Whether the lengths of messages vary by ±90 %.
    has_wide_lengths: bool,
    prefixes: u64,
    shared: u64,
    prompt: u64,
    followup: u64,
    output: u64,
    image_tokens: u64,
    /// The number of conversations that a session starts at once.
    pub(super) rollouts: u64,
    /// The mean number of turns that one session's sub-agents take.
    sub_agent_turns: f64,
    mean_pause_s: f64,
}

impl RandomTraffic {
    /// Draws the traffic. Sizes are log-uniform.
    pub(super) fn draw(random: &mut Random) -> Self {
        let mut traffic = Self {
            turns: random.log_uniform_int(3, 12),
            prefixes: random.log_uniform_int(1, 8),
            shared: random.log_uniform_int(100, 2_000),
            prompt: random.log_uniform_int(1_500, 6_000),
            followup: random.log_uniform_int(50, 400),
            output: random.log_uniform_int(50, 200),
            rollouts: 1,
            ..Self::default()
        };

        traffic.draw_kind(random);
        if traffic.turns > 1 {
            traffic.draw_pauses(random);
            traffic.draw_side_calls(random);
        } else {
            traffic.toml += "pause = \"0s\"\n";
        }
        traffic.draw_clients(random);
        traffic.write_sizes();
        traffic
    }

    /// Draws chats whose responses take most of the time, and whose prompts differ widely in length.
    pub(super) fn draw_long_chats(random: &mut Random) -> Self {
        let mut traffic = Self {
            features: vec!["long outputs"],
            turns: 2,
            prefixes: 1,
            shared: random.log_uniform_int(100, 2_000),
            prompt: random.log_uniform_int(1_000, 3_000),
            followup: random.log_uniform_int(50, 400),
            output: random.log_uniform_int(500, 1_000),
            rollouts: 1,
            has_wide_lengths: true,
            ..Self::default()
        };

        traffic.draw_pauses(random);
        traffic.draw_clients(random);
        traffic.write_sizes();
        traffic
    }

    /// Returns the mean number of turns in a session, including all its rollouts and sub-agents.
    pub(super) fn turns_per_session(&self) -> f64 {
        (self.turns * self.rollouts) as f64 + self.sub_agent_turns
    }

    /// Returns the mean number of cache tokens that a session occupies by itself.
    pub(super) fn session_tokens(&self) -> u64 {
        let growth =
            self.output + self.image_tokens + (self.turns - 1) * self.tokens_per_turn() / 2;
        let own_prefix = if self.has_rare_prefixes() {
            self.shared
        } else {
            0
        };
        own_prefix + self.prompt + self.rollouts * growth
    }

    /// Returns the number of tokens that popular prefixes occupy in each cache.
    pub(super) const fn popular_prefix_tokens(&self) -> u64 {
        if self.has_rare_prefixes() {
            0
        } else {
            self.prefixes * self.shared
        }
    }

    /// Returns the length in tokens that no conversation exceeds.
    pub(super) const fn longest_context(&self) -> u64 {
        let turns_max = self.turns + self.turns / 2;
        self.shared + 3 * (self.prompt + turns_max * self.tokens_per_turn()) / 2
    }

    /// Estimates how many seconds a response takes to generate.
    pub(super) fn response_s(&self) -> f64 {
        self.output as f64 * TYPICAL_TPOT_S
    }

    /// Estimates the seconds from one turn to the next, without queueing.
    pub(super) fn turn_s(&self) -> f64 {
        self.response_s() + self.mean_pause_s
    }

    const fn tokens_per_turn(&self) -> u64 {
        self.followup + self.image_tokens + self.output
    }

    /// Returns whether there are so many prefixes that concurrent sessions seldom share one.
    const fn has_rare_prefixes(&self) -> bool {
        self.prefixes > 8
    }

    /// Turns the plain agents into another kind of traffic in most seeds.
    fn draw_kind(&mut self, random: &mut Random) {
        match random.below(10) {
            0 => {
                self.features.push("single requests");
                self.turns = 1;
                self.prompt = random.log_uniform_int(500, 8_000);
            }
            1 => {
                self.features.push("long outputs");
                self.output = random.log_uniform_int(400, 2_000);
                self.turns = random.between(2, 4);
            }
            2 => {
                self.features.push("rollouts");
                self.rollouts = random.between(3, 8);
                let _ = writeln!(self.toml, "rollouts = {}", self.rollouts);
            }
            3 => {
                self.features.push("documents");
                self.prefixes = random.log_uniform_int(20, 200);
                self.shared = self.prompt;
                self.prompt = random.log_uniform_int(200, 1_000);
                let _ = writeln!(self.toml, "zipf = {:.2}", random.next_f64());
            }
            4 => self.draw_images(random),
            5 => self.draw_sub_agents(random),
            _ => {}
        }
    }

    /// Draws images whose size suggests up to five times too many tokens, or too few. Large ones are slow to simulate.
    fn draw_images(&mut self, random: &mut Random) {
        self.features.push("images");
        self.prompt = random.log_uniform_int(50, 500);
        self.followup = random.log_uniform_int(30, 100);
        self.turns = random.between(3, 6);
        self.output = random.log_uniform_int(150, 300);
        self.image_tokens = random.log_uniform_int(48, 192);

        let size_kb = random.between(20, 60);
        let tokens = self.image_tokens;
        let _ = writeln!(
            self.toml,
            "images = {{ size = \"{size_kb}kB\", tokens = {tokens} }}"
        );
    }

    fn draw_sub_agents(&mut self, random: &mut Random) {
        const TURNS: u64 = 3;

        self.features.push("sub-agents");
        self.turns = random.between(3, 6);
        let percent = random.between(10, 25);
        let count = random.between(2, 3);
        self.sub_agent_turns = ((self.turns - 1) * count * TURNS * percent) as f64 / 100.0;

        let _ = writeln!(
            self.toml,
            "sub_agents = {{ probability = \"{percent}%\", count = {count}, turns = {TURNS}, shared_tokens = 500 }}"
        );
    }

    fn draw_pauses(&mut self, random: &mut Random) {
        if random.chance(0.7) {
            let mean_ms = random.log_uniform_int(200, 10_000);
            self.mean_pause_s = mean_ms as f64 / 1e3;
            let _ = writeln!(self.toml, "pause = {{ mean = \"{mean_ms}ms\" }}");
            return;
        }

        self.features.push("log-normal pauses");
        let median_ms = random.log_uniform_int(300, 1_500);
        let sigma = random.log_uniform(1.0, 1.8);
        self.mean_pause_s = median_ms as f64 / 1e3 * (sigma * sigma / 2.0).exp();

        // A pause that outlasts the run would remove its client, so the load would keep falling.
        let _ = writeln!(
            self.toml,
            "pause = {{ median = \"{median_ms}ms\", sigma = {sigma:.2}, max = \"2m\" }}"
        );
    }

    fn draw_side_calls(&mut self, random: &mut Random) {
        if random.chance(0.2) {
            self.features.push("side calls");
            let percent = random.between(10, 50);
            let tokens = random.log_uniform_int(80, 500);
            let _ = writeln!(
                self.toml,
                "side_calls = {{ probability = \"{percent}%\", prompt_tokens = {tokens} }}"
            );
        }
    }

    fn draw_clients(&mut self, random: &mut Random) {
        let streaming_percent = [0, 50, 90, 100, 100, 100][random.index(6)];
        self.has_non_streaming_clients = streaming_percent < 100;

        let _ = writeln!(self.toml, "streaming = \"{streaming_percent}%\"");
        let _ = writeln!(self.toml, "stream_usage = {}", random.chance(0.7));
    }

    fn write_sizes(&mut self) {
        let _ = writeln!(self.toml, "prefixes = {}", self.prefixes);
        let _ = writeln!(self.toml, "shared_tokens = {}", self.shared);

        for (key, mean) in [
            ("prompt_tokens", self.prompt),
            ("followup_tokens", self.followup),
            ("output_tokens", self.output),
        ] {
            let spread = if self.has_wide_lengths {
                mean * 9 / 10
            } else {
                mean / 2
            };
            self.write_range(key, mean, spread);
        }
        self.write_range("turns", self.turns, self.turns / 2);
    }

    fn write_range(&mut self, key: &str, mean: u64, spread: u64) {
        let min = mean - spread;
        let max = mean + spread;
        let _ = writeln!(self.toml, "{key} = \"{min}..{max}\"");
    }
}
