// Says aloud when the daemon no longer answers.
import {find, setText} from './elements.js';
import {formatClock} from './model/units.js';
import {Refusal} from './questions.js';

// A shorter silence is no alarm: the daemon may just be restarted.
const SILENCE_MS_MAX = 3000;

export class Alarm {
  #heardAt = null;

  onAnswers(time) {
    this.#heardAt = time;
    this.#say('');
  }

  onSilence(error) {
    if (this.#heardAt !== null && Date.now() - this.#heardAt < SILENCE_MS_MAX) return;
    const what = error instanceof Refusal ? `The daemon refuses: ${error.message}.` :
                                            'The daemon does not answer.';
    const since = this.#heardAt === null ?
        '' :
        ` Below is the mesh as it was at ${formatClock(this.#heardAt)}.`;
    this.#say(`${what}${since} This page keeps asking.`);
  }

  // The page itself is broken.
  onFault(error) {
    this.#say(`This page has stopped because of a fault in it: ${error.message}. Load it again.`);
  }

  // An empty text ends the alarm. Screen readers read the text when it changes.
  #say(text) {
    setText(find('alarm'), text);
    document.body.classList.toggle('silent', text !== '');
    document.title = text === '' ? 'weightmesh' : 'No answer – weightmesh';
  }
}
