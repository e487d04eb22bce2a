// Gives the runbook the theme that the user has chosen on the dashboard. `theme.ts` stores it.
try {
  document.documentElement.dataset.theme = localStorage.getItem('covey-theme') ?? 'auto';
} catch {
  // Without storage, the page follows the system's theme.
}
