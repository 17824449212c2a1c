// Lints the web UI and its tests. Paths are relative to the repository, where .ci/run starts ESLint.

import js from '@eslint/js';
import globals from 'globals';

export default [
  js.configs.recommended,
  // A name beside a rest pattern is how JavaScript omits a property.
  { rules: { 'no-unused-vars': ['error', { ignoreRestSiblings: true }] } },
  { files: ['src/gui/assets/*.js'], languageOptions: { globals: globals.browser } },
  // The scenarios run in Node.js, and pass some of their functions to the browser.
  { files: ['tests/gui/*.js'], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
];
