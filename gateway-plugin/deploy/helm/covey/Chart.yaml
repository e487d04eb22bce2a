apiVersion: v2
name: covey
description: Gateways or endpoint pickers for LLM workers, with a mesh that shares which worker has which prompts cached
type: application
# Both must match the Cargo workspace version. `make check-kubernetes` verifies this.
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.27.0-0"
keywords: [llm, gateway, kv-cache, vllm, sglang, inferencepool]
