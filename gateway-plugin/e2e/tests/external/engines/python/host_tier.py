"""Lets vLLM offload blocks to host memory on a machine without CUDA.

Only the memory copies need a GPU, so this module skips them. Scheduling, eviction, KV events and cached token counts
still come from vLLM. Text generated after a load from host memory is meaningless.

https://github.com/vllm-project/vllm/blob/v0.36.0/vllm/v1/kv_offload/cpu/spec.py
"""

from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec


class InstantTransfers(OffloadingWorker):
    """Reports each transfer as successful at the next poll."""

    def __init__(self):
        self.job_ids = []

    def submit_store(self, job_id, source, destination):
        self.job_ids.append(job_id)
        return True

    def submit_load(self, job_id, source, destination, expedited=False):
        return self.submit_store(job_id, source, destination)

    def get_finished(self):
        results = [TransferResult(job_id, True) for job_id in self.job_ids]
        self.job_ids.clear()
        return results

    def wait(self, job_ids):
        """No transfer is ever in progress."""

    make_compute_wait = wait


class HostTier(CPUOffloadingSpec):
    def get_worker(self, kv_caches):
        return InstantTransfers()
