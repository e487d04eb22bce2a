// Types for the runbook plugin.
import type { Plugin } from 'vite';

export function runbook(): Plugin;
