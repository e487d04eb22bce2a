// The dashboard. It is redrawn after a new snapshot or a movement of the cursor, and not while it is hidden.
import 'uplot/dist/uPlot.min.css';
import './style.css';
import './table.css';
import './overview/overview.css';

import { start } from './app';

start(document.getElementById('app') ?? document.body);
