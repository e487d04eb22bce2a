"""Replaces SGLang's compiled kernels, whose CPU build is not on PyPI.

SGLang imports kernels even if it computes with plain PyTorch (`--attention-backend torch_native`). Any name can be
imported from this stub and its submodules, but calling it fails. The scheduler, cache and APIs are SGLang's own.
"""

import importlib.machinery
import sys

import torch

# Makes this module a package.
__path__ = []


def __getattr__(name):
    if name.startswith("__"):
        raise AttributeError(name)

    def kernel(*_args, **_kwargs):
        raise NotImplementedError(f"{__name__}.{name} is not installed")

    return kernel


class Submodules:
    """Finds and loads every submodule as an empty package."""

    @classmethod
    def find_spec(cls, name, _path, _target=None):
        # SGLang evaluates the members of `scalar_type` at import, but has a fallback if the module is missing.
        if name.startswith(f"{__name__}.") and name != f"{__name__}.scalar_type":
            return importlib.machinery.ModuleSpec(name, cls, is_package=True)
        return None

    @staticmethod
    def create_module(_spec):
        return None

    @staticmethod
    def exec_module(module):
        module.__getattr__ = __getattr__


sys.meta_path.append(Submodules)

# SGLang calls these two at its start, to bind threads and to connect ranks. One thread of one rank needs neither.
OPERATORS = torch.library.Library(__name__, "FRAGMENT")
for schema, function in [
    ("init_cpu_threads_env(str cores) -> str", lambda _cores: ""),
    ("initialize(int ranks, int rank) -> ()", lambda _ranks, _rank: None),
]:
    OPERATORS.impl(OPERATORS.define(schema), function, "CompositeImplicitAutograd")
# The image processor of Qwen's models imports a model that names these operators.
for name in [
    "fused_sigmoid_mul_cpu",
    "fused_qk_gemma_rmsnorm_cpu",
    "fused_qk_gemma_rmsnorm_with_gate_cpu",
    "fused_qkvzba_split_reshape_cat_contiguous_cpu",
]:
    OPERATORS.define(f"{name}() -> ()")
