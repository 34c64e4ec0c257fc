// Signing in and out. The token stays in this tab until it is closed, and is sent as a `Bearer` token.

import {requestJson, storedToken} from './api.js';
import {byId, setChildren} from './dom.js';

/** Starts the page anew, so that nothing remains of what another token has seen. */
function restartWith(token) {
  storedToken.set(token);
  location.reload();
}

async function signIn(event) {
  event.preventDefault();
  // The URL of a database has its token as the password.
  const token = byId('token').value.trim().replace(/^\w+:\/\/[^:]*:(.*)@.*$/, '$1');
  try {
    if (!/^[!-~]+$/.test(token)) throw new Error('a token has no spaces or special characters');
    await requestJson('/cluster', {token});
    restartWith(token);
  } catch (error) {
    const reason = error.code === 'unauthorized' ? 'this token is not valid for the cluster' : error.message;
    setChildren(byId('signin-error'), `Error: ${reason}.`);
  }
}

/** Replaces all views with the form. The address stays, so a link leads to its key afterwards. */
export function showSignIn() {
  if (storedToken.get()) setChildren(byId('signin-error'), 'The token is no longer valid.');
  storedToken.set(null);
  document.querySelectorAll('dialog').forEach(dialog => dialog.close());
  document.body.classList.add('signed-out');
  document.title = 'Sign in · catstore';
  byId('token').focus();
}

byId('signin').addEventListener('submit', signIn);
byId('sign-out').hidden = !storedToken.get();
byId('sign-out').addEventListener('click', () => restartWith(null));
