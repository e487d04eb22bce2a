// The dashboard's entry point. The page redraws when a snapshot arrives or the cursor moves, but never while hidden.
import 'uplot/dist/uPlot.min.css';
import './style.css';
import './table.css';
import './overview/overview.css';
import './convergence/convergence.css';

import { start } from './app';

start(document.getElementById('app') ?? document.body);
