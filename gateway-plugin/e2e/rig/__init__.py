"""Shared code for the Python checks: client libraries, sidecars, SMG and Kubernetes.

The script that starts a check puts gateway-plugin/e2e on PYTHONPATH. Only `mock_worker` needs aiohttp. The other
modules use only the standard library, because the Kubernetes check installs no Python packages.
"""
