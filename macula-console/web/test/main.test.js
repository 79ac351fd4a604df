// End-to-end tests of the web console, using a real browser and real nodes.

// The pages come first, because the shared mesh's MQTT client sends no pings and expires.
import './pages.js';
import './fleet.js';
