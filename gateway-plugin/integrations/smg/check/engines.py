"""Workers that run as separate processes."""

from dataclasses import dataclass

from lab import HOST, free_port
from model import MODEL


@dataclass
class Engine:
    scheme: str
    port: int
    role = None

    @property
    def url(self):
        return f"{self.scheme}://{HOST}:{self.port}"


async def start_simulated(lab, count, options, model=MODEL):
    """Starts simulated vLLM engines, which batch requests and evict from a bounded KV cache."""
    engines = [Engine("http", free_port()) for _ in range(count)]
    for number, engine in enumerate(engines):
        lab.start(
            f"worker-{number}",
            [lab.programs.covey_sim, "worker", f"--listen={HOST}:{engine.port}", f"--model={model}", *options],
        )
        await lab.until_ok(f"{engine.url}/health")
    return engines
